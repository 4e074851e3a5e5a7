"""Finds out whether a task has become a dead letter, or was redriven, unknown to its record.

No worker of the backend sees a redrive, or a death because the last lease has expired or another
framework's worker has given up on the message. So whoever reads the result asks the queue.
"""

from __future__ import annotations

import time
from datetime import datetime

from ...queues.queue import Queue
from ...queues.views import PeekedMessage
from ..workers.unclaimed import UNCLAIMED_S
from .records import Record

PAGE = 1_000


class WorkerLost(Exception):
    """No worker has finished a task, most likely because it ended those that ran it."""


def dead_letter_of(record: Record, queue: Queue) -> PeekedMessage | None:
    """A task's message is known once it has started. Only a long overdue task is searched for."""
    if (message := _own_message(record, queue)) is not None:
        return message if message.state == "dead" else None
    if _idle_s(record) < UNCLAIMED_S:
        return None
    after = None
    while page := queue.dead_letters(PAGE, after=after):
        for letter in page:
            if _belongs_to(record, letter):
                return letter
        after = page[-1].id
    return None


def was_redriven(record: Record, queue: Queue) -> bool:
    """Whether the message of a failed task is in its queue, and is no dead letter."""
    message = _own_message(record, queue)
    return message is not None and message.state != "dead"


def mark_dead(record: Record, letter: PeekedMessage) -> None:
    died_at = letter.failure.at if letter.failure else time.time()
    record.status = "FAILED"
    zone = datetime.fromisoformat(record.times["enqueued_at"]).tzinfo  # None without `USE_TZ`
    record.times["finished_at"] = datetime.fromtimestamp(died_at, zone).isoformat()
    record.add_error(WorkerLost(letter.reason))


def _own_message(record: Record, queue: Queue) -> PeekedMessage | None:
    return queue.find(record.message_id) if record.message_id else None


def _belongs_to(record: Record, letter: PeekedMessage) -> bool:
    if record.id.encode() not in letter.body:  # This is far cheaper than decoding.
        return False
    found = Record.decode_if_task(letter.body)
    return found is not None and found.id == record.id


def _idle_s(record: Record) -> float:
    times = filter(None, (record.run_after, *record.times.values()))
    return time.time() - max(datetime.fromisoformat(one).timestamp() for one in times)
