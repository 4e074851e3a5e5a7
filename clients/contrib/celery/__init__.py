# mypy: disable-error-code="import-untyped"
"""Celery on coterie. Importing this package registers `coterie://` broker and backend URLs."""

import contextlib
import functools
import logging
from collections.abc import Iterator
from typing import Any

from celery.app import utils
from celery.app.amqp import AMQP
from celery.app.backends import BACKEND_ALIASES
from celery.signals import worker_init, worker_process_init
from kombu.transport import TRANSPORT_ALIASES
from kombu.utils.url import maybe_sanitize_url

from ...errors import Full

TRANSPORT_ALIASES["coterie"] = f"{__name__}.transport:Transport"
BACKEND_ALIASES["coterie"] = f"{__name__}.backend:Backend"


def _task_sender(amqp: Any, plain: Any = AMQP.send_task_message) -> Any:
    from . import sending

    return functools.partial(sending.send, amqp.app, plain.func(amqp))


AMQP.send_task_message = functools.cached_property(_task_sender)
AMQP.send_task_message.__set_name__(AMQP, "send_task_message")


def _enable_worker_sync() -> None:
    """Celery shares revoked tasks and clocks between workers only on transports that it lists."""
    from celery.worker.consumer import Gossip, Mingle

    Gossip.compatible_transports.add("coterie")
    if "coterie" not in Mingle.compatible_transports:
        Mingle.compatible_transports.add("coterie")
        Mingle.send_hello = _optional_hello(Mingle.send_hello)


def _optional_hello(send_hello: Any) -> Any:
    """Skip a starting worker's greeting if nobody listens, or if it is refused."""

    def send(step: Any, consumer: Any) -> Any:
        transport, exchange = consumer.connection.transport, consumer.app.control.mailbox.exchange
        if transport.driver_type == "coterie" and not transport.topology.bindings(exchange.name):
            return {}  # Celery would wait a second for replies
        try:
            return send_hello(step, consumer)
        except Full as error:  # the worker must start, because only workers make room
            logger = logging.getLogger("coterie.celery")
            logger.warning("Starting without the other workers' revoked tasks: %s", error)
            return {}

    return send


@contextlib.contextmanager
def _ending_the_worker() -> Iterator[None]:
    try:
        yield
    except Exception as error:  # Celery would log it, and run the worker all the same.
        raise SystemExit(f"{type(error).__name__}: {error}") from error


@_ending_the_worker()
def _prepare_late(app: Any) -> None:
    """Prepare a worker that has loaded this package only as its result backend."""
    from .worker import hooks

    hooks.check(app)

    from .worker import chord_recovery

    chord_recovery.install(app)


@_ending_the_worker()
def _prepare_worker(sender: Any, **_: object) -> None:
    from .worker import hooks

    hooks.check(app := sender.app)  # first, because the modules below import private names

    from . import retries
    from .broker import bare_names
    from .broker.fetcher import Fetcher
    from .worker import chord_recovery, draining, repeating, revocations, starting

    starting.check(app)
    _enable_worker_sync()
    # Each pool process needs a task to run and one to follow. Further ones can arrive late.
    Fetcher.spare = 1 - 2 / max(2, sender.prefetch_multiplier)
    retries.install(app, spawns=getattr(sender, "pool_start_method", None) == "spawn")
    for feature in (chord_recovery, draining, repeating, revocations, bare_names):
        feature.install(app)


def _enable_recovery_in_pool(**_: object) -> None:
    from . import retries

    retries.install_in_pool_process()


worker_init.connect(_prepare_worker)
worker_process_init.connect(_enable_recovery_in_pool)


def _hide_password(url: Any, mask: str = "**") -> Any:
    """Our URLs have no password, and kombu cannot parse one that lists several ports."""
    ours = isinstance(url, str) and url.startswith("coterie://")
    return url if ours else maybe_sanitize_url(url, mask)


# Before 5.7, `celery report` and `inspect conf` pass the backend's URL to kombu.
if getattr(utils, "maybe_sanitize_url", None) is maybe_sanitize_url:
    utils.maybe_sanitize_url = _hide_password
