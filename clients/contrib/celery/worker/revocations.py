# mypy: allow-untyped-calls, disable-error-code="import-untyped"
"""Removes revoked ETA tasks from their queue, because workers forget a revocation in three hours.

The worker cancels a revoked task's message, and cancelled.py then tells its chord. Most ETA tasks
have their id as their key. Those with a key of the user's, and retries, are found by reading.
"""

from __future__ import annotations

import functools
import logging
import threading
from collections import deque
from collections.abc import Callable, Iterable
from typing import Any, TypeAlias

from celery import bootsteps
from celery.utils.functional import maybe_list
from celery.worker import state
from celery.worker.control import Panel

from .....bus.timers import monotonic
from ....errors import CoterieError
from ....queues.queue import Queue
from ....queues.views import PeekedMessage
from ..broker.writes import key_for, task_id_of
from . import scheduled
from .cancelled import CancelledTasks
from .eta import delayed_pages, queues_of

logger = logging.getLogger("coterie.celery")

RETRY_S = 10.0
REPEAT_S = 1_800.0
"""All revoked ids are looked up this often, as a task can be sent later, such as by its `retry`."""
READS_PER_S = 2_000
"""Of all workers of a queue together."""
BYTES_PER_READ = 1_000
"""What counts as one read for that pace. A small task has about that size."""
REST = 9
"""After reading a queue, a worker rests for so many times as long."""

Pause: TypeAlias = Callable[[float], bool]
"""Waits after a number of reads, and returns True to stop."""
Search: TypeAlias = Callable[[Queue, set[str], Pause], None]


def _cancel_among(page: list[PeekedMessage], queue: Queue, task_ids: set[str]) -> None:
    if ids := [one.id for one in page if task_id_of(one) in task_ids]:
        queue.cancel(ids)


def by_key(queue: Queue, task_ids: set[str], pause: Pause) -> None:
    for task_id in task_ids:
        for page in delayed_pages(queue, key_for(task_id)):
            _cancel_among(page, queue, {task_id})  # A user's key may equal this id.
        if pause(1):
            return


def by_reading(queue: Queue, task_ids: set[str], pause: Pause) -> None:
    total = 0.0
    for page in delayed_pages(queue):
        _cancel_among(page, queue, task_ids)
        total += (reads := sum(len(one.body) for one in page) / BYTES_PER_READ)
        if pause(reads):
            return
    pause(REST * total)


class Sweeper:
    """Cancels the revoked tasks that one search finds in a `kombu.Consumer`'s queues."""

    def __init__(self, consumer: Any, revoked: Iterable[object], search: Search) -> None:
        self._consumer = consumer
        self._revoked = revoked
        self._search = search
        self._requested = threading.Event()
        self._stopped = threading.Event()
        self._new_ids: deque[object] = deque(maxlen=state.REVOKES_MAX)
        self._repeat_at = 0.0

    def start(self) -> None:
        threading.Thread(target=self.run, name="coterie-revocations", daemon=True).start()

    def stop(self) -> None:
        self._stopped.set()
        self._requested.set()

    def on_revoked(self, task_ids: Iterable[object]) -> None:
        self._new_ids.extend(task_ids)
        self._requested.set()

    def on_queue_added(self) -> None:
        self._repeat_at = 0.0
        self._requested.set()

    def run(self) -> None:
        while not self._stopped.is_set():
            task_ids = {str(self._new_ids.popleft()) for _ in range(len(self._new_ids))}
            if monotonic() >= self._repeat_at:
                self._repeat_at = monotonic() + REPEAT_S
                task_ids.update(map(str, self._revoked))
            if task_ids:
                for queue in queues_of(self._consumer):
                    try:
                        self._sweep(queue, task_ids)
                    except CoterieError as error:
                        logger.warning("Will retry the revocations in %s: %s", queue.name, error)
                        self._repeat_at = min(self._repeat_at, monotonic() + RETRY_S)
            self._requested.wait(self._repeat_at - monotonic())
            self._requested.clear()

    def _sweep(self, queue: Queue, task_ids: set[str]) -> None:
        def pause(reads: float) -> bool:
            return self._stopped.wait(reads * max(1, stats["consumers"]) / READS_PER_S)

        if (stats := queue.stats())["delayed"]:
            self._search(queue, task_ids, pause)


class Revocations(bootsteps.StartStopStep):  # type: ignore[misc]
    """Cancels revoked tasks and ends cancelled ones, while the worker is connected."""

    requires = ("celery.worker.consumer.tasks:Tasks",)
    _cancelled: CancelledTasks | None = None
    _sweepers: tuple[Sweeper, ...] = ()

    def create(self, parent: Any) -> None:
        # The `add_consumer` command returns before it calls this method.
        parent.add_task_queue = functools.partial(self._add_then_sweep, parent.add_task_queue)

    def _add_then_sweep(self, add: Any, *args: Any, **options: Any) -> None:
        add(*args, **options)
        for sweeper in self._sweepers:
            sweeper.on_queue_added()
        if self._cancelled:
            self._cancelled.start()

    def start(self, parent: Any) -> None:
        # Only now, because a program may register its own commands under these names.
        _wrap_commands()
        scheduled.install()
        if parent.connection.transport.driver_type == "coterie":
            # Each has its own thread, so that a long read holds up no lookup.
            self._sweepers = parent.coterie_sweepers = tuple(
                Sweeper(parent.task_consumer, state.revoked, one) for one in (by_key, by_reading)
            )
            self._cancelled = CancelledTasks(parent)
            for sweeper in self._sweepers:
                sweeper.start()
            self._cancelled.start()

    def stop(self, parent: Any) -> None:
        for sweeper in self._sweepers:
            sweeper.stop()
        if self._cancelled:
            self._cancelled.stop()
        self._sweepers, self._cancelled = (), None

    def shutdown(self, parent: Any) -> None:
        self.stop(parent)


def _then_sweep(revoke: Any, panel: Any, **options: Any) -> Any:
    reply = revoke(panel, **options)
    for sweeper in getattr(panel.consumer, "coterie_sweepers", ()):
        sweeper.on_revoked(maybe_list(options["task_id"]) or ())
    return reply


@functools.cache
def _wrap_commands() -> None:
    for name in ("revoke", "terminate"):
        Panel.data[name] = functools.partial(_then_sweep, Panel.data[name])


def install(app: Any) -> None:
    app.steps["consumer"].add(Revocations)
