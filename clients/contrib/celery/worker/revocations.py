# mypy: allow-untyped-calls, disable-error-code="import-untyped"
"""Removes revoked ETA tasks from their queue.

The queue does not know task ids, so the worker reads the delayed messages. It ends the delay of a
revoked task. Celery then receives that task and discards it, which also tells its chord.
"""

from __future__ import annotations

import contextlib
import functools
import logging
import threading
from collections.abc import Container
from typing import Any

from celery import bootsteps
from celery.worker import state
from celery.worker.control import Panel
from kombu.utils import json

from .....protocols.queue.messages import PeekedRow
from ....errors import CoterieError
from ....queues.queue import Queue
from .eta import delayed_pages, queues_of

logger = logging.getLogger("coterie.celery")

BROADCAST_S = 1.0
"""Time for a revocation to reach the other workers. One that lacks it would hold the task."""
RETRY_S = 10.0
REPEAT_S = 1_800.0
"""A revoked task can be sent again, as by its `retry()`. Celery forgets it after three hours."""
READ_BYTES_PER_S = 2_000_000
"""What all workers of a queue read together. A small task has about 1,000 bytes."""


def _is_revoked(row: PeekedRow, revoked: Container[str]) -> bool:
    with contextlib.suppress(Exception):  # Not a task. kombu's decoders can raise anything.
        return json.loads(row.body)["headers"]["id"] in revoked
    return False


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
            for queue in queues_of(self._consumer) if self._revoked else ():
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


@functools.cache
def _wrap_commands() -> None:
    for name in ("revoke", "terminate"):
        Panel.data[name] = functools.partial(_then_sweep, Panel.data[name])


def install(app: Any) -> None:
    app.steps["consumer"].add(Revocations)
    _wrap_commands()
