# mypy: allow-untyped-calls, disable-error-code="import-untyped"
"""Tells a task's queue how its run has ended. Celery's ack does not say that.

| The task | Its lease | Its failure |
|---|---|---|
| Has `acks_late` | Lasts until Celery settles it | Turns Celery's ack into a reject |
| Has not, and `is_plain` | Ends when it starts | Is put as a message (broker/late_failures.py) |
| Any other | Is *kept* until its run ends | Is a reject |

A key, a group and a rate work through the lease. So a kept task's early ack is a mark in a cache
instead (start_marks.py), which keeps it from running again if its worker dies.
"""

from __future__ import annotations

import logging
import weakref
from collections.abc import Callable
from functools import partial
from typing import Any

from billiard.einfo import ExceptionWithTraceback
from celery.exceptions import (
    Ignore,
    Reject,
    Retry,
    Terminated,
    TimeLimitExceeded,
    WorkerLostError,
)
from celery.utils.serialization import get_pickled_exception
from celery.worker import state

from .....protocols.queue.messages import ACK, CAUSE_BYTES_MAX, clip
from ....queues.message import describe
from .. import attempts
from ..broker.delivery import settle_soon
from ..broker.unacked import Held
from ..results.unrun import has_ended
from ..transport import Channel

logger = logging.getLogger("coterie.celery")

LOST = "its worker was lost while it ran, and without acks_late it does not run again"


def _is_kept(request: Any, held: Held) -> bool:
    return not (request.task.acks_late or held.is_plain(request.message.headers))


def end_if_lost(request: Any, channel: Channel) -> bool:
    """End a kept task that an earlier delivery has started, and return whether it is one."""
    held: Held = request.message.held
    if held.message.deliveries == 1 or not _is_kept(request, held):
        return False
    if not channel.start_marks.has(held.message):
        return False
    if not has_ended(backend := request.task.backend, request.id):
        logger.error("The task %s has failed: %s", request.humaninfo(), LOST)
        error, stores = WorkerLostError(LOST), request.store_errors
        backend.mark_as_failure(request.id, error, request=request._context, store_result=stores)
        held.attempt = attempts.Attempt(request.id, describe(error), {})
    channel.basic_ack(request.message.delivery_tag)
    return True


def watch(request: Any, channel: Channel, callbacks: dict[str, Any]) -> None:
    """Wrap the callbacks that a pool gets for a task."""
    run = _Run(request, channel)
    callbacks["callback"] = partial(run.on_return, callbacks["callback"])
    callbacks["error_callback"] = partial(run.on_return, callbacks["error_callback"])
    if on_timeout := callbacks.get("timeout_callback"):
        callbacks["timeout_callback"] = partial(run.on_timeout, on_timeout)
    if run.is_kept:
        callbacks["accept_callback"] = partial(run.on_accepted, callbacks["accept_callback"])


class _Run:
    __slots__ = ("_channel", "_has_ended", "_held", "_if_dropped", "_request", "is_kept")

    def __init__(self, request: Any, channel: Channel) -> None:
        self._request, self._channel, message = request, channel, request.message
        self._held: Held = message.held
        self.is_kept = _is_kept(request, self._held)
        self._if_dropped: weakref.finalize[..., Any] | None = None
        self._has_ended = False
        lease = self._held.message._lease
        delivery = lease.delivery
        # A job's ttl counts from its put, but that of Celery's retry from the retry.
        if (self.is_kept or request.task.acks_late) and delivery.ttl_us is None:
            place = attempts.place_of(lease.queue.name, message.headers, message.properties)
            ids = [delivery.id, delivery.token, delivery.wall_us]
            message.properties[attempts.LEASE] = place, ids

    def on_accepted(self, callback: Callable[..., None], *args: Any) -> None:
        if self._channel.keep(self._request.message.delivery_tag):
            # A pool that drops a task, as at a reconnect, calls nothing.
            self._if_dropped = weakref.finalize(self._request, settle_soon, self._held.message, ACK)
            self._if_dropped.atexit = False
        callback(*args)

    def on_return(self, callback: Callable[..., None], outcome: Any, **options: Any) -> None:
        """`outcome` is an `ExceptionInfo`, or the tracer's (has failed, value, runtime)."""
        if isinstance(outcome, tuple | list):
            info = outcome[1] if outcome[0] else None
        else:
            info = outcome
        if info is None and self._if_dropped is None:
            callback(outcome, **options)
        else:
            self._end(getattr(info, "exception", None), partial(callback, outcome, **options))

    def on_timeout(self, callback: Callable[..., None], soft: bool, timeout: float) -> None:
        if soft:
            callback(soft, timeout)
        else:
            self._end(TimeLimitExceeded(timeout), partial(callback, soft, timeout))

    def _end(self, error: Any, tell_celery: Callable[[], None]) -> None:
        if self._has_ended:  # A prefork pool reports a time limit twice.
            tell_celery()
            return
        self._has_ended, request = True, self._request
        error = error.exc if isinstance(error, ExceptionWithTraceback) else error
        failure = _failure_of(request, get_pickled_exception(error))
        properties, is_retried = request.message.properties, isinstance(error, Retry)
        attempt = attempts.Attempt(request.id, failure, properties, is_retried)
        # Celery may not have sent that ack yet, which must not report the failure as well.
        was_acked = request.acknowledged and not (request.task.acks_late or self.is_kept)
        self._held.attempt = None if was_acked else attempt
        try:
            with attempts.ending(attempt):  # Celery may retry a task whose pool process is lost.
                tell_celery()
        finally:
            if self._if_dropped is not None and self._if_dropped.detach():
                self._channel.settle_kept(self._held)
            elif was_acked and failure and not attempt.is_retried:
                self._channel.report_failure(self._held, failure)


def _failure_of(request: Any, error: BaseException | None) -> str:
    """Describe an exception, unless it is no failure of the task."""
    if error is None or isinstance(error, (Retry, Ignore, Terminated, *request.task.throws)):
        return ""
    if isinstance(error, Reject):
        reason = error.reason
        text = describe(reason) if isinstance(reason, BaseException) else reason or "no reason"
        return clip(f"Reject: {text}", CAUSE_BYTES_MAX)
    is_stopped = request.id in state.revoked or state.should_terminate is not None
    return "" if is_stopped and not isinstance(error, Exception) else describe(error)
