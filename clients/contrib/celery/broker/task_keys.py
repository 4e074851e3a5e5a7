"""Gives the message of an ETA task its task's id as a key, so that a revocation finds it."""

from __future__ import annotations

import math
from collections.abc import Mapping
from typing import Any

from .....protocols.queue.messages import Row
from ....errors import CoterieError, Indeterminate
from ....queues.queue import Queue
from ....queues.requests import NAME_BYTES_MAX

SOON_S = 60
"""A task that is due sooner needs no key. Workers discard it when it comes due."""


def is_key(task_id: object) -> bool:
    return isinstance(task_id, str) and task_id.isascii() and 0 < len(task_id) <= NAME_BYTES_MAX


def put_message(queue: Queue, row: Row, headers: Mapping[str, Any]) -> str:
    """Store a message and return its id. A second task with a waiting task's id gets no key."""
    wait_s = min(row.delay_us, row.ttl_us or math.inf) / 1e6
    if wait_s < SOON_S or not is_key(headers.get("id")):
        return queue._put_row(row)
    message_id = queue._put_row(row, key=headers["id"])
    try:
        stored = queue.find(message_id)
    except CoterieError as error:
        raise Indeterminate(f"the task may have been sent: {error}") from error
    # Each body has its own delivery tag, and this message cannot have run yet.
    is_own = stored is not None and stored.body == row.body
    return message_id if is_own else queue._put_row(row)
