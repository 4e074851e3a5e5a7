# mypy: disable-error-code="import-untyped"
"""Celery on coterie. Importing this package registers `coterie://` broker and backend URLs."""

import logging
from typing import Any

from celery.app import utils
from celery.app.backends import BACKEND_ALIASES
from celery.signals import worker_init, worker_process_init
from kombu.transport import TRANSPORT_ALIASES
from kombu.utils.url import maybe_sanitize_url

from ...errors import Full

TRANSPORT_ALIASES["coterie"] = f"{__name__}.transport:Transport"
BACKEND_ALIASES["coterie"] = f"{__name__}.backend:Backend"


def _enable_worker_sync(**_: object) -> None:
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


def _enable_recovery(sender: Any, **_: object) -> None:
    from . import retries
    from .worker import chord_recovery, draining, repeating

    retries.install(sender.app, spawns=getattr(sender, "pool_start_method", None) == "spawn")
    chord_recovery.install(sender.app)
    draining.install(sender.app)
    repeating.install(sender.app)


def _enable_recovery_in_pool(**_: object) -> None:
    from . import retries

    retries.install_in_pool_process()


def _enable_eta_commands(sender: Any, **_: object) -> None:
    from .worker import revocations, scheduled

    revocations.install(sender.app)
    scheduled.install()


def _enable_bare_names(sender: Any, **_: object) -> None:
    from .broker import bare_names

    bare_names.install(sender.app)


def _enable_batching(sender: Any, **_: object) -> None:
    """Each pool process needs a task to run and one to follow. Further ones can arrive late."""
    from .broker.fetcher import Fetcher

    Fetcher.spare = 1 - 2 / max(2, sender.prefetch_multiplier)


worker_init.connect(_enable_worker_sync)
worker_init.connect(_enable_batching)
worker_init.connect(_enable_recovery)
worker_init.connect(_enable_eta_commands)
worker_init.connect(_enable_bare_names)
worker_process_init.connect(_enable_recovery_in_pool)


def _hide_password(url: Any, mask: str = "**") -> Any:
    """Our URLs have no password, and kombu cannot parse one that lists several ports."""
    ours = isinstance(url, str) and url.startswith("coterie://")
    return url if ours else maybe_sanitize_url(url, mask)


# Before 5.7, `celery report` and `inspect conf` pass the backend's URL to kombu.
if getattr(utils, "maybe_sanitize_url", None) is maybe_sanitize_url:
    utils.maybe_sanitize_url = _hide_password
