"""Reads the messages of the tasks that releases up to 0.9 enqueued.

Their longest delay was 366 days. A task that was due later got that delay, and workers extended it
by the time in its body.
"""

from __future__ import annotations

import time

from ....queues.message import Message
from ....queues.views import PeekedMessage
from .. import ids
from ..records import Record, timestamp

DAY_S = 86_400
LONGEST_DELAY_S = 366 * DAY_S


def is_earlier(body: bytes) -> bool:
    """Whether such a release wrote this message. Only those reserved room for a result."""
    return b'"reserved_bytes":' in body


def keys_of(task_id: str) -> list[str]:
    """The keys that a task's message may have. A late retry was a new message, keyed by the id."""
    return list(dict.fromkeys((ids.message_key(task_id), task_id)))


def extended_due_at(record: Record, message: Message) -> float | None:
    """Return the real time of a task that was delivered at the end of the longest delay."""
    if not (is_earlier(message.raw) and record.run_after and _is_far(record)):
        return None
    if message.due_at == message.enqueued_at:  # The cluster has not stored its time.
        is_at_end = time.time() > message.enqueued_at + LONGEST_DELAY_S - DAY_S
    else:
        is_at_end = _is_longest_delay(message.due_at, message)
    return timestamp(record.run_after) if is_at_end else None


def given_due_at(record: Record, message: PeekedMessage) -> float | None:
    """As the message's own `given_due_at`. None means that the record's `run_after` holds."""
    if message.given_due_at is not None:
        is_capped = _is_far(record) and _is_longest_delay(message.given_due_at, message)
        return None if is_capped else message.given_due_at
    if _is_far(record):
        return None
    return message.due_at or (time.time() if record.seconds_until_due() else None)


def _is_far(record: Record) -> bool:
    enqueued_at = timestamp(record.times["enqueued_at"])
    return (
        record.run_after is not None and timestamp(record.run_after) > enqueued_at + LONGEST_DELAY_S
    )


def _is_longest_delay(due_at: float, message: Message | PeekedMessage) -> bool:
    return round(due_at - message.enqueued_at, 3) == LONGEST_DELAY_S
