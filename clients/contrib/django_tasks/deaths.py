"""Finds the dead letter of a task that no worker of its backend has seen die.

That happens if the last lease expires, or if a worker of another alias or framework gives up on the
message. A dead letter has no key, so one whose task has no record can only be searched for.
"""

from __future__ import annotations

import time

from ...queues.queue import Queue
from ...queues.views import PeekedMessage
from .records import Record, time_text

PAGE = 1_000
UNSEEN_CAUSES = ("lease expired", "rejected: DecodeError", "rejected: OtherBackend", "other")
"""A queue with none of these causes is not searched. A task that fails gets a record."""


class WorkerLost(Exception):
    """No worker has finished a task, most likely because it ended those that ran it."""


def search_dead_letters(task_id: str, queue: Queue) -> PeekedMessage | None:
    if queue.dead_causes().keys().isdisjoint(UNSEEN_CAUSES):
        return None
    after = None
    while page := queue.dead_letters(PAGE, after=after):
        for letter in page:
            if is_message_of(task_id, letter):
                return letter
        after = page[-1].id
    return None


def is_message_of(task_id: str, message: PeekedMessage) -> bool:
    if task_id.encode() not in message.body:  # This is far cheaper than decoding.
        return False
    found = Record.decode_if_task(message.body)
    return found is not None and found.id == task_id


def died_at(letter: PeekedMessage) -> float:
    return letter.failure.at if letter.failure else time.time()


def mark_dead(record: Record, letter: PeekedMessage) -> None:
    record.status, record.message_id, record.is_rejected = "FAILED", letter.id, True
    record.times["finished_at"] = time_text(died_at(letter))
    record.add_error(WorkerLost(letter.reason))
