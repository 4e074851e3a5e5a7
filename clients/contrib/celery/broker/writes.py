# mypy: allow-untyped-calls
"""Stores a kombu message's row: as a new job with its key, or as the retry of a leased one."""

from __future__ import annotations

import contextlib
from collections.abc import Mapping
from contextvars import ContextVar
from typing import Any

from kombu.utils import json

from .....protocols.queue.messages import ADD, Retry, Row, RowOptions, Settled
from ....errors import KeyExists
from ....queues.queue import AsyncQueue, Queue
from ....queues.requests import NAME_BYTES_MAX, IfExists, row_options
from ....queues.views import PeekedMessage
from ....runtime.sync_api import blocking
from ..._shared.names import valid_name
from ..._shared.workers.job_options import KEY_OPTION

if_key_exists: ContextVar[IfExists] = ContextVar("if_key_exists", default="add")
"""For the task that is being sent. One that is only moved, or was deferred, has been accepted."""


_put, _request = blocking(AsyncQueue._put), blocking(AsyncQueue._request)


class Duplicate(KeyExists):
    """`task_id` is that of the task which waits with the key, if it is a task."""

    task_id: str | None = None


def key_for(task_id: object) -> str:
    """Return a task's id, or a hash of one that cannot be a key."""
    text = str(task_id)
    return text if text.isascii() and 0 < len(text) <= NAME_BYTES_MAX else valid_name(text)


def name_of(headers: Mapping[str, Any], row: Row) -> str:
    """Return the key of a task without one of the user's. A revocation finds an ETA task by it."""
    return key_for(headers.get("id")) if row.delay_us else ""


def task_id_of(message: PeekedMessage) -> str | None:
    with contextlib.suppress(Exception):  # Not a task. kombu's decoders can raise anything.
        stored = json.loads(message.body)
        task_id = stored["headers"].get("id") or stored["properties"]["correlation_id"]
        return str(task_id) if task_id else None
    return None


def put(queue: Queue, row: Row, headers: Mapping[str, Any], name: str) -> str:
    """Store a row under its user's key, or else under `name`. Raises `Duplicate`.

    Unlike `Queue.put`, it takes a row that may expire before it is due.
    """
    if (key := headers.get(KEY_OPTION)) is None:
        options = (RowOptions(name, ADD),) if name else ()
        return str(_put(queue, (row,), True, None, False, options)[0])
    if_exists = if_key_exists.get()
    options = (row_options(key, "raise" if if_exists == "keep" else if_exists),)
    while True:
        try:
            return str(_put(queue, (row,), True, None, True, options)[0])
        except KeyExists as error:
            # One that is gone may have been cancelled, and cannot stand for this task.
            if (holder := queue.find(error.id)) is not None:
                raise _duplicate(error, holder) from None


def retry(queue: Queue, row: Row, lease: list[int], failure: str) -> str:
    """Make a leased job wait again. If its lease has ended, another worker has the job."""
    message, token, put_at_us = lease
    due_us = row.wall_us + row.delay_us
    row = Row(row.body, row.delay_us, wall_us=put_at_us)
    _request(queue, Retry(queue.name, message, token, row, due_us, failure), Settled)
    return str(message)


def _duplicate(error: KeyExists, holder: PeekedMessage) -> Duplicate:
    duplicate = Duplicate(*error.args)
    vars(duplicate).update(vars(error), task_id=task_id_of(holder))
    return duplicate
