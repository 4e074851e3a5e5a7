# mypy: allow-untyped-calls, disable-error-code="import-untyped"
"""Lets a worker list and revoke ETA tasks, which wait in the queue and not in its memory.

The queue does not know task ids, so the worker reads the delayed messages. It ends the delay of a
revoked task. Celery then receives that task and discards it, which also tells its chord.
"""

from __future__ import annotations

import contextlib
import functools
import logging
import sys
import threading
from collections.abc import Container, Iterator
from typing import Any

from celery import bootsteps
from celery.worker import state
from celery.worker.control import Panel
from celery.worker.request import Request
from kombu import serialization
from kombu.exceptions import EncodeError
from kombu.utils import json

from ....bus.signals import reraise_if_from_signal
from ....protocols.queue.messages import PeekedRow
from ...errors import CoterieError
from ...queues.queue import Queue

logger = logging.getLogger("coterie.celery")

BROADCAST_S = 1.0
"""Time for a revocation to reach the other workers. One that lacks it would hold the task."""
RETRY_S = 10.0
REPEAT_S = 1_800.0
"""A revoked task can be sent again, as by its `retry()`. Celery forgets it after three hours."""
READ_BYTES_PER_S = 2_000_000
"""What all workers of a queue read together. A small task has about 1,000 bytes."""

LISTED_BYTES_MAX = 512 * 1024
"""A reply is one message."""
READ_PER_LISTED = 4
"""Bounds what a list reads, which blocks the worker. A body also holds its task's callbacks."""
TIMER_PRIORITY = 6
"""What Celery shows for every ETA task."""


def delayed_pages(queue: Queue) -> Iterator[tuple[tuple[PeekedRow, ...], int]]:
    """Yield the delayed messages, the latest first, and the queue's number of workers.

    A message may appear twice. There are none below cluster version 6.
    """
    left = sys.maxsize
    while left > 0 and (stats := queue._get_stats()) and stats.delayed and stats.idle is not None:
        page = queue._peek_delayed(left)
        left = page.next_delayed
        yield page.messages, stats.consumers


def _is_revoked(row: PeekedRow, revoked: Container[str]) -> bool:
    with contextlib.suppress(Exception):  # Not a task. kombu's decoders can raise anything.
        return json.loads(row.body)["headers"]["id"] in revoked
    return False


def _queues_of(consumer: Any) -> list[Queue]:
    """The queues of a `kombu.Consumer`, if it is connected to coterie."""
    transport = consumer and consumer.channel.connection
    if getattr(transport, "driver_type", None) != "coterie":
        return []
    return [transport.cluster.queue(queue.name) for queue in consumer.queues]


class Sweeper:
    """Searches a `kombu.Consumer`'s queues for revoked tasks, at its start and when `requested`."""

    def __init__(self, consumer: Any, revoked: Container[str]) -> None:
        self._consumer = consumer
        self._revoked = revoked
        self.requested = threading.Event()
        self._stopped = threading.Event()

    def start(self) -> None:
        threading.Thread(target=self.run, name="coterie-revocations", daemon=True).start()

    def stop(self) -> None:
        self._stopped.set()
        self.requested.set()

    def run(self) -> None:
        while not self._stopped.is_set():
            pause_s = REPEAT_S
            for queue in _queues_of(self._consumer) if self._revoked else ():
                try:
                    self._sweep(queue)
                except CoterieError as error:
                    logger.warning("Will search %s for revoked tasks again: %s", queue.name, error)
                    pause_s = RETRY_S
            self._stopped.wait(BROADCAST_S)  # Revocations come in bursts.
            self.requested.wait(pause_s)
            self.requested.clear()

    def _sweep(self, queue: Queue) -> None:
        for page, workers in delayed_pages(queue):
            ids = [row.id for row in page if _is_revoked(row, self._revoked)]
            if ids and not self._stopped.wait(BROADCAST_S):
                queue._end_delays(ids)
            size = sum(len(row.body) for row in page)
            if self._stopped.wait(size * max(1, workers) / READ_BYTES_PER_S):
                return


class Revocations(bootsteps.StartStopStep):  # type: ignore[misc]
    """Runs a `Sweeper` while the worker is connected."""

    requires = ("celery.worker.consumer.tasks:Tasks",)
    obj: Sweeper | None

    def create(self, parent: Any) -> None:
        # The `add_consumer` command returns before it calls this method.
        parent.add_task_queue = functools.partial(self._add_then_sweep, parent.add_task_queue)

    def _add_then_sweep(self, add: Any, *args: Any, **options: Any) -> None:
        add(*args, **options)
        if self.obj:
            self.obj.requested.set()

    def start(self, parent: Any) -> None:
        if parent.connection.transport.driver_type == "coterie":
            self.obj = parent.coterie_sweeper = Sweeper(parent.task_consumer, state.revoked)
            self.obj.start()

    def shutdown(self, parent: Any) -> None:
        self.stop(parent)


def _then_sweep(revoke: Any, panel: Any, *args: Any, **options: Any) -> Any:
    reply = revoke(panel, *args, **options)
    if sweeper := getattr(panel.consumer, "coterie_sweeper", None):
        sweeper.requested.set()
    return reply


def _with_delayed(scheduled: Any, panel: Any, **options: Any) -> Any:
    tasks = scheduled(panel, **options)
    if not (queues := _queues_of(panel.consumer.task_consumer)):
        return tasks
    room = LISTED_BYTES_MAX - _reply_size(panel, tasks)
    for queue in queues:
        seen: set[int] = set()
        for row in (row for page, _ in delayed_pages(queue) for row in page):
            task, size = (None, 0) if row.id in seen else _describe(panel, row, room)
            seen.add(row.id)
            room -= max(size, len(row.body) // READ_PER_LISTED)
            if room < 0:
                logger.warning(
                    "'inspect scheduled' lists only %d tasks. 'coterie queue stats' counts all",
                    len(tasks),
                )
                return tasks
            if task:
                tasks.append(task)
    return tasks


def _reply_size(panel: Any, value: Any) -> int:
    """Raises `EncodeError`. After a reply fails, Celery drops the commands that are waiting."""
    return len(serialization.dumps(value, panel.app.control.mailbox.serializer)[2])


def _describe(panel: Any, row: PeekedRow, room: int) -> tuple[dict[str, Any] | None, int]:
    """Return the list's entry and its size. A message that this worker would refuse has none."""
    consumer = panel.consumer.task_consumer
    try:
        channel = consumer.channel
        message = channel.Message(json.loads(row.body), channel=channel, accept=consumer.accept)
        request = Request(message, app=panel.app, hostname=panel.hostname)
        eta = request.eta.isoformat()
    except Exception as error:
        reraise_if_from_signal(error)
        return None, 0
    for as_text in (False, True):  # Arguments may not suit the reply's size or serializer.
        task = {"eta": eta, "priority": TIMER_PRIORITY, "request": request.info(safe=as_text)}
        with contextlib.suppress(EncodeError):
            if (size := _reply_size(panel, task)) <= room or as_text:
                return task, size
    return None, 0


@functools.cache
def _wrap_commands() -> None:
    for name in ("revoke", "terminate"):
        Panel.data[name] = functools.partial(_then_sweep, Panel.data[name])
    for name in ("scheduled", "dump_schedule"):
        Panel.data[name] = functools.partial(_with_delayed, Panel.data[name])


def install(app: Any) -> None:
    app.steps["consumer"].add(Revocations)
    _wrap_commands()
