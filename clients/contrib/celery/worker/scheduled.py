# mypy: allow-untyped-calls, disable-error-code="import-untyped"
"""Adds the ETA tasks that wait in a worker's queues to its reply to `inspect scheduled`."""

from __future__ import annotations

import contextlib
import functools
import heapq
import logging
from itertools import chain
from typing import Any

from celery.worker.control import Panel
from celery.worker.request import Request
from kombu import serialization
from kombu.exceptions import EncodeError
from kombu.utils import json

from .....bus.signals import reraise_if_from_signal
from ....queues.views import PeekedMessage
from ..broker import due_times
from ..large_messages import key_of, preview
from .eta import delayed_pages, queues_of

logger = logging.getLogger("coterie.celery")

LISTED_BYTES_MAX = 512 * 1024
"""A reply is one message."""
READ_PER_LISTED = 4
"""Bounds what a list reads, which blocks the worker. A body also holds its task's callbacks."""
TIMER_PRIORITY = 6
"""What Celery shows for every ETA task."""


def _with_delayed(scheduled: Any, panel: Any, **options: Any) -> Any:
    tasks = scheduled(panel, **options)
    if not (queues := queues_of(panel.consumer.task_consumer)):
        return tasks
    room = LISTED_BYTES_MAX - _reply_size(panel, tasks)
    streams = [chain.from_iterable(delayed_pages(one)) for one in queues]
    listed: list[tuple[float, dict[str, Any]]] = []
    for row in heapq.merge(*streams, key=_due_at):
        task, size = _describe(panel, row, room)
        room -= max(size, len(row.body) // READ_PER_LISTED)
        if room < 0:
            logger.warning(
                "'inspect scheduled' lists only %d tasks. 'coterie queue stats' counts all",
                len(tasks) + len(listed),
            )
            break
        if task:
            listed.append((_due_at(row), task))
    # A delay starts when its put arrives, so close ETAs can come due in another order.
    listed.sort(key=lambda pair: pair[0])
    return [*tasks, *(task for _, task in listed)]


def _due_at(row: PeekedMessage) -> float:
    return row.due_at or 0.0


def _reply_size(panel: Any, value: Any) -> int:
    """Raises `EncodeError`. After a reply fails, Celery drops the commands that are waiting."""
    return len(serialization.dumps(value, panel.app.control.mailbox.serializer)[2])


def _describe(panel: Any, row: PeekedMessage, room: int) -> tuple[dict[str, Any] | None, int]:
    """Return the list's entry and its size. A message that this worker would refuse has none."""
    consumer = panel.consumer.task_consumer
    try:
        channel = consumer.channel
        stored = json.loads(row.body)
        is_stub = key_of(stored) is not None
        if due_times.is_moved(stored["headers"], row.given_due_at):
            due_times.set_eta(stored["headers"], _due_at(row))
        message = channel.Message(preview(stored), channel=channel, accept=consumer.accept)
        request = Request(message, app=panel.app, hostname=panel.hostname, decoded=is_stub)
        eta = request.eta.isoformat()
    except Exception as error:
        reraise_if_from_signal(error)
        return None, 0
    for as_text in (False, True):  # Arguments may not suit the reply's size or serializer.
        info = request.info(safe=as_text or is_stub)
        task = {"eta": eta, "priority": TIMER_PRIORITY, "request": info}
        with contextlib.suppress(EncodeError):
            if (size := _reply_size(panel, task)) <= room or as_text:
                return task, size
    return None, 0


@functools.cache
def install() -> None:
    for name in ("scheduled", "dump_schedule"):
        Panel.data[name] = functools.partial(_with_delayed, Panel.data[name])
