# mypy: allow-untyped-calls, disable-error-code="import-untyped"
"""Removes revoked ETA tasks from their queue, because workers forget a revocation in three hours.

The worker finds a revoked task by its key, and ends its delay. Celery then receives that task and
discards it, which also tells its chord.
"""

from __future__ import annotations

import functools
import logging
import threading
from collections import deque
from collections.abc import Iterable
from typing import Any

from celery import bootsteps
from celery.utils.functional import maybe_list
from celery.worker import state
from celery.worker.control import Panel

from .....bus.timers import monotonic
from ....errors import CoterieError
from ....queues.queue import Queue
from ..broker.task_keys import key_for
from ..migration import unkeyed_tasks
from . import scheduled
from .eta import delayed_pages, queues_of

logger = logging.getLogger("coterie.celery")

BROADCAST_S = 1.0
"""Time for a revocation to reach the other workers. One that lacks it would hold the task."""
RETRY_S = 10.0
REPEAT_S = 1_800.0
"""All revoked ids are looked up this often, as a task can be sent later, such as by its `retry`."""
READS_PER_S = 2_000
"""Of all workers of a queue together."""


class Sweeper:
    """Ends the delays of the revoked tasks in a `kombu.Consumer`'s queues."""

    def __init__(self, consumer: Any, revoked: Iterable[object]) -> None:
        self._consumer = consumer
        self._revoked = revoked
        self._requested = threading.Event()
        self._stopped = threading.Event()
        self._new_ids: deque[object] = deque(maxlen=state.REVOKES_MAX)
        self._repeat_at = 0.0
        self._all_keyed: set[str] = set()
        """The queues that hold no task without a key."""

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
            if task_ids and not self._stopped.wait(BROADCAST_S):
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

        stats = queue.stats()
        for key in map(key_for, task_ids) if stats["delayed"] else ():
            if queue.delayed(1, key=key):  # Most are not, and a read is cheaper than a write.
                queue.reschedule(key=key, delay=0)
            if pause(1):
                return
        if queue.name not in self._all_keyed and not unkeyed_tasks.make_ready(
            queue, delayed_pages(queue), task_ids, pause
        ):
            self._all_keyed.add(queue.name)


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
            self.obj.on_queue_added()

    def start(self, parent: Any) -> None:
        # Only now, because a program may register its own commands under these names.
        _wrap_commands()
        scheduled.install()
        if parent.connection.transport.driver_type == "coterie":
            self.obj = parent.coterie_sweeper = Sweeper(parent.task_consumer, state.revoked)
            self.obj.start()

    def shutdown(self, parent: Any) -> None:
        self.stop(parent)


def _then_sweep(revoke: Any, panel: Any, **options: Any) -> Any:
    reply = revoke(panel, **options)
    if sweeper := getattr(panel.consumer, "coterie_sweeper", None):
        sweeper.on_revoked(maybe_list(options["task_id"]) or ())
    return reply


@functools.cache
def _wrap_commands() -> None:
    for name in ("revoke", "terminate"):
        Panel.data[name] = functools.partial(_then_sweep, Panel.data[name])


def install(app: Any) -> None:
    app.steps["consumer"].add(Revocations)
