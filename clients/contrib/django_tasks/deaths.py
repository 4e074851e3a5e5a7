"""Reports a task whose dead letter is all that is known of its end.

That happens if the last lease expires, if a worker of another alias or framework gives up on the
message, or if the cache has evicted the task's record.
"""

from __future__ import annotations

import time

from ...queues.views import PeekedMessage
from .records import Record, time_text


class WorkerLost(Exception):
    """No worker has finished a task, most likely because it ended those that ran it."""


def died_at(letter: PeekedMessage) -> float:
    return letter.failure.at if letter.failure else time.time()


def mark_dead(record: Record, letter: PeekedMessage) -> None:
    record.status, record.message_id, record.is_rejected = "FAILED", letter.id, True
    record.times["finished_at"] = time_text(died_at(letter))
    record.add_error(WorkerLost(letter.reason))
