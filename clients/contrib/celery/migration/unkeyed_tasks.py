# mypy: allow-untyped-calls
"""Finds revoked ETA tasks that have no key, by reading all delayed messages of a queue.

Release 0.8 gave no task a key. Release 0.9 gave none to a task whose publish was not confirmed, or
to the second of two with one id.
"""

from __future__ import annotations

import contextlib
from collections.abc import Callable, Container, Iterable

from kombu.utils import json

from ....queues.queue import Queue
from ....queues.views import PeekedMessage

BYTES_PER_READ = 1_000
"""What counts as one read for the pace. A small task has about that size."""


def make_ready(
    queue: Queue,
    pages: Iterable[list[PeekedMessage]],
    revoked: Container[str],
    pause: Callable[[float], bool],
) -> bool:
    """End the delays of the revoked ones. Return whether others are left.

    `pause` waits after a number of reads, and returns True to stop.
    """
    are_left = False
    for page in pages:
        task_ids = {one.id: task_id for one in page if not one.key and (task_id := _id_of(one))}
        if ids := [one for one, task_id in task_ids.items() if task_id in revoked]:
            queue.reschedule(ids, delay=0)
        are_left = are_left or len(ids) < len(task_ids)
        if pause(sum(len(one.body) for one in page) / BYTES_PER_READ):
            return True
    return are_left


def _id_of(message: PeekedMessage) -> str | None:
    with contextlib.suppress(Exception):  # Not a task. kombu's decoders can raise anything.
        headers = json.loads(message.body)["headers"]
        return str(headers["id"]) if headers["eta"] else None
    return None
