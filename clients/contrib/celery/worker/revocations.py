# mypy: allow-untyped-calls, disable-error-code="import-untyped"
"""Removes revoked ETA tasks from their queue.

The worker finds a revoked task by its key, and ends its delay. Celery then receives that task and
discards it, which also tells its chord.

Some tasks have no key: those of release 0.8, those whose publish is not confirmed, and the second
of two with one id. Only reading the delayed messages finds them. So a worker reads a long queue at
its start and every `REPEAT_S`, and at a revocation only if it has seen such a task there.

Workers forget a revocation after `CELERY_WORKER_REVOKE_EXPIRES`, so a task that they have not found
by then can still run.
"""

from __future__ import annotations

import contextlib
import functools
import logging
import threading
import time
from collections import deque
from collections.abc import Container, Iterable
from typing import Any

from celery import bootsteps
from celery.utils.functional import maybe_list
from celery.worker import state
from celery.worker.control import Panel
from kombu.utils import json

from ....errors import CoterieError
from ....queues.queue import Queue
from ....queues.views import PeekedMessage
from ..broker.task_keys import SOON_S, is_key
from . import scheduled
from .eta import delayed_pages, queues_of

logger = logging.getLogger("coterie.celery")

BROADCAST_S = 1.0
"""Time for a revocation to reach the other workers. One that lacks it would hold the task."""
RETRY_S = 10.0
REPEAT_S = 1_800.0
"""A revoked task can be sent again, as by its `retry()`. Celery forgets it after three hours."""
READ_BYTES_PER_S = 2_000_000
"""What all workers of a queue read together. A small task has about 1,000 bytes."""
SHORT_QUEUE = 100
"""So few delayed messages are read at each revocation."""


def _is_revoked(row: PeekedMessage, revoked: Container[str]) -> bool:
    with contextlib.suppress(Exception):  # Not a task. kombu's decoders can raise anything.
        return json.loads(row.body)["headers"]["id"] in revoked
    return False


def _lacks_key(message: PeekedMessage) -> bool:
    return message.key is None and (message.due_at or 0) > time.time() + SOON_S


class Sweeper:
    """Ends the delays of the revoked tasks in a `kombu.Consumer`'s queues."""

    def __init__(self, consumer: Any, revoked: Container[str]) -> None:
        self._consumer = consumer
        self._revoked = revoked
        self.requested = threading.Event()
        self._stopped = threading.Event()
        self._new_ids: deque[str] = deque(maxlen=state.REVOKES_MAX)
        self._keyed_until: dict[str, float] = {}
        """For each long queue in which all tasks had keys, when to read it again."""

    def start(self) -> None:
        threading.Thread(target=self.run, name="coterie-revocations", daemon=True).start()

    def stop(self) -> None:
        self._stopped.set()
        self.requested.set()

    def on_revoked(self, task_ids: Iterable[str]) -> None:
        self._new_ids.extend(filter(is_key, task_ids))
        self.requested.set()

    def run(self) -> None:
        while not self._stopped.is_set():
            pause_s = REPEAT_S
            task_ids = [self._new_ids.popleft() for _ in range(len(self._new_ids))]
            for queue in queues_of(self._consumer) if self._revoked else ():
                try:
                    self._sweep(queue, task_ids)
                except CoterieError as error:
                    logger.warning("Will search %s for revoked tasks again: %s", queue.name, error)
                    self._keyed_until.pop(queue.name, None)
                    pause_s = RETRY_S
            self._stopped.wait(BROADCAST_S)  # Revocations come in bursts.
            self.requested.wait(pause_s)
            self.requested.clear()

    def _sweep(self, queue: Queue, task_ids: list[str]) -> None:
        self._make_ready(queue, filter(None, (queue.find(key=one) for one in task_ids)))
        if time.monotonic() >= self._keyed_until.get(queue.name, 0):
            self._read_all(queue)

    def _read_all(self, queue: Queue) -> None:
        count, has_all_keys, workers = 0, True, max(1, queue.stats()["consumers"])
        for page in delayed_pages(queue):
            self._make_ready(queue, [one for one in page if _is_revoked(one, self._revoked)])
            count += len(page)
            has_all_keys = has_all_keys and not any(map(_lacks_key, page))
            size = sum(len(one.body) for one in page)
            if self._stopped.wait(size * workers / READ_BYTES_PER_S):
                return
        if has_all_keys and count > SHORT_QUEUE:
            self._keyed_until[queue.name] = time.monotonic() + REPEAT_S

    def _make_ready(self, queue: Queue, messages: Iterable[PeekedMessage]) -> None:
        if (ids := [one.id for one in messages]) and not self._stopped.wait(BROADCAST_S):
            queue.reschedule(ids, delay=0)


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
