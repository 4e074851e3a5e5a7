"""Shares one client per URL, and decides who waits out an outage.

Dramatiq logs a middleware's error and then acks the message. A failed write would therefore lose a
result or the rest of a pipeline. So a worker's threads repeat a call until it succeeds, while other
threads get an error. If the cluster refuses such a write, the message becomes a dead letter.
"""

from __future__ import annotations

import functools
import logging
import threading
import time
from collections.abc import Callable
from typing import Any, ParamSpec, TypeVar

from dramatiq.errors import ConnectionFailed

from ...errors import Busy, Full, Indeterminate, Unavailable
from ...sync import Client
from ..retrying import ROOM_WAIT_S
from ..urls import parse_worker_url

RETRY_S = 0.5
FIRST_POLL_S, POLL_MAX_S = 0.005, 0.1

P = ParamSpec("P")
T = TypeVar("T")

logger = logging.getLogger("coterie.dramatiq")
this_thread = threading.local()


@functools.cache
def client_at(url: str) -> Client:
    return Client(**parse_worker_url(url).client)


def in_worker() -> bool:
    return getattr(this_thread, "is_worker", False)


def finishing() -> Any:
    """The message whose middleware this thread runs after its actor, or None."""
    return getattr(this_thread, "finishing", None)


def call_once(function: Callable[P, T], /, *args: P.args, **kwargs: P.kwargs) -> T:
    try:
        return function(*args, **kwargs)
    except (Unavailable, Indeterminate, Busy) as error:
        raise ConnectionFailed(error) from error  # type: ignore[no-untyped-call]


def call(function: Callable[P, T], /, *args: P.args, **kwargs: P.kwargs) -> T:
    """Make a call that is safe to repeat. Outside a worker, an outage raises `ConnectionFailed`."""
    deadline = time.monotonic() + ROOM_WAIT_S
    while True:
        try:
            return call_once(function, *args, **kwargs)
        except Exception as error:
            is_outage = isinstance(error, ConnectionFailed) and in_worker()
            may_fit = isinstance(error, Full) and finishing() and time.monotonic() < deadline
            if not (is_outage or may_fit):
                if message := finishing():
                    message.stuff_exception(error)
                    message.fail()
                raise
            logger.warning("Waiting for the cluster: %s", error)
            time.sleep(RETRY_S)


def poll(read: Callable[[], T], timeout_ms: float | None) -> T:
    """Return the first true value of `read`, or its last value when the time is up."""
    deadline = time.monotonic() + (float("inf") if timeout_ms is None else timeout_ms / 1000)
    pause_s = FIRST_POLL_S
    while not (value := call(read)) and (left_s := deadline - time.monotonic()) > 0:
        time.sleep(min(pause_s, left_s))
        pause_s = min(2 * pause_s, POLL_MAX_S)
    return value
