"""Reports a consumer's failed job, and what becomes of its message."""

from __future__ import annotations

import sys
import threading
import traceback
from contextlib import suppress

from ..runtime.threads import report_in_thread
from .message import BaseMessage

_START = "the handler of message "


def describe_failed_job(message: BaseMessage) -> str:
    job = f"{message.id} of queue {message._lease.queue.name!r}"
    return f"{_START}{job} failed on attempt {message.deliveries}; {_fate(message)}"


def _fate(message: BaseMessage) -> str:
    lease, delay_s = message._lease, message._retry_delay_us() / 1e6
    if message._nack is None:
        return "the message was already settled"
    if message._nack == "stale":
        return "its lease had ended, so the message was delivered again or is gone"
    if lease.delivery.last:
        return "that was the last, so the message becomes a dead letter"
    if lease.ttl_at <= message._channel.driver.now() + delay_s:
        return "the message expires before its next attempt"
    if message._nack == "unconfirmed":
        return "the message will be retried once the cluster responds or its lease ends"
    return f"the message will be retried in {round(delay_s, 2):g} s"


def report_failed_job(message: BaseMessage, error: BaseException) -> None:
    """Python's own hook would say "Exception in thread", as if the worker had died."""
    text = describe_failed_job(message)
    if threading.excepthook is not threading.__excepthook__:
        # A handler may raise one exception object for many messages.
        notes = [one for one in getattr(error, "__notes__", ()) if not str(one).startswith(_START)]
        vars(error)["__notes__"] = [*notes, text]  # A frozen dataclass refuses `add_note`.
        report_in_thread(error)
    elif sys.stderr is not None:
        details = "".join(traceback.format_exception(error))
        # A full disk, a dead log reader or a closed stream must not end the consumer.
        with suppress(OSError, ValueError):
            encoding = getattr(sys.stderr, "encoding", None) or "utf-8"
            report = f"coterie: {text}\n{details}".encode(encoding, "backslashreplace")
            print(report.decode(encoding), end="", file=sys.stderr, flush=True)
