"""Decides who waits out an outage, and what a refusal does to a finished message."""

from __future__ import annotations

import threading
import time
from collections.abc import Callable
from contextvars import ContextVar
from typing import Any, TypeVar

import dramatiq

from .._shared.changes import Changes
from .._shared.workers.waiting import OUTAGE_ERRORS, ROOM_WAIT_S, Patience
from . import threads

T = TypeVar("T")

this_thread = threading.local()
current: ContextVar[Any] = ContextVar("coterie_message", default=None)
"""The message that is being processed. An async actor inherits it."""
running: set[object] = set()
"""The jobs that this process is running."""


def in_actor() -> bool:
    """Whether the caller is an actor, or a thread that one has started."""
    return current.get() is not None or threading.current_thread() in threads.of_actors


def in_worker() -> bool:
    """Whether the caller waits out an outage: a worker's thread, or a running actor's."""
    return getattr(this_thread, "is_worker", False) or (bool(running) and in_actor())


def finishing() -> Any:
    """The message whose middleware this thread runs after its actor, or None."""
    return getattr(this_thread, "finishing", None)


def call(function: Callable[[], T], *, may_wait: bool = True) -> T:
    """Call `function`, and in a worker repeat it until an outage is over.

    `function` must be safe to repeat. Outside a worker, an outage raises `ConnectionFailed`.
    Dramatiq logs a middleware's error and then acks. So an error fails the finishing message.
    """
    message = finishing()
    patience = Patience(may_wait and in_worker(), ROOM_WAIT_S if message else 0.0)
    try:
        return patience.call(function)
    except Exception as error:
        if message:
            message.stuff_exception(error)
            message.fail()
        if isinstance(error, OUTAGE_ERRORS):
            raise dramatiq.ConnectionFailed(error) from error  # type: ignore[no-untyped-call]
        raise


def wait_for(read: Callable[[], T], changes: Changes, timeout_ms: float | None) -> T:
    """Return the first true value of `read`, or its last value when the time is up."""
    deadline = time.monotonic() + (float("inf") if timeout_ms is None else timeout_ms / 1000)
    with changes:
        while not (value := call(read)) and (left_s := deadline - time.monotonic()) > 0:
            changes.wait(left_s)
    return value
