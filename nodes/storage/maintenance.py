"""Schedules snapshots, digests, reads of old entries and body files between engine turns.

The work takes at most `SLICE_S` of a turn, and results reach the engine inside a turn. Nodes and
the simulator share this code.
"""

from __future__ import annotations

from collections.abc import Callable, Sequence
from typing import Any

from ...protocols.records import Entry, GroupId, Snapshot
from ...protocols.replica.body_files import FileTask, RemoveFiles
from ..engine.engine import Engine
from .bodies import BodyStore
from .disk import DiskFull, disk_error
from .log import Log
from .snapshot_tasks import Execute, SnapshotTasks
from .snapshots import SnapshotStore

SLICE_S, REST_S = 0.002, 0.006
"""A slice of snapshot encoding and the pause after it. Nodes snapshot at the same entry and may
share a machine, so the pause leaves CPU for clients."""

TRANSFER_INTERVAL_S = 5.0
"""The interval between attempts to transfer leaderships. The next leader's disk may hang too."""


class DiskMaintenance:
    """Runs the engine's disk tasks. `schedule` requests a turn, which must call `deliver` first and
    `work` last."""

    def __init__(
        self,
        store: SnapshotStore,
        bodies: BodyStore,
        log: Log,
        *,
        execute: Execute,
        clock: Callable[[], float],
        schedule: Callable[[], None],
        on_full: Callable[[DiskFull], None],
        on_failed: Callable[[Exception], None],
    ) -> None:
        self._tasks = SnapshotTasks(store, log, self, execute, clock)
        self._bodies = bodies
        self._log = log
        self._execute = execute
        self._schedule = schedule
        self._results: list[tuple[str, tuple[Any, ...]]] = []
        self._body_results: list[tuple[Callable[[Any], None], Any]] = []
        self._rests_until: float | None = None
        self._next_transfer_at = 0.0
        self.on_full = on_full
        self.on_failed = on_failed

    def submit(self, tasks: Sequence[tuple[str, tuple[Any, ...]]]) -> None:
        """Start the disk tasks of a turn."""
        for name, arguments in tasks:
            if name == "body_task":
                self._run_body_task(*arguments)
            else:
                getattr(self._tasks, name)(*arguments)
                self._schedule()

    def _run_body_task(self, task: FileTask, done: Callable[[Any], None]) -> None:
        def job() -> Any:
            try:
                if isinstance(task, RemoveFiles):
                    self._log.sync()  # the entries that ended their use
                return self._bodies.run(task)
            except OSError as error:
                return disk_error("keeping message bodies", error)
            except Exception as error:  # includes bugs: the node must stop
                return error

        def on_result(result: Any) -> None:
            if isinstance(result, DiskFull):
                self._enqueue_body_result(done, False)
                self.on_full(result)
            elif isinstance(result, Exception):
                self.on_failed(result)
            else:
                self._enqueue_body_result(done, result)

        self._execute(job, on_result)

    def work(self, now: float) -> None:
        """Encode snapshots for one slice. The rest continues at `deadline`."""
        if self._rests_until is None or now >= self._rests_until:
            more = self._tasks.work(now + SLICE_S)
            self._rests_until = now + SLICE_S + REST_S if more else None

    def deadline(self) -> float | None:
        """When the next slice is due, or None if idle."""
        return self._rests_until

    def deliver(self, engine: Engine) -> None:
        """Pass the results since the last turn to Raft and to the body files."""
        if self._body_results:
            body_results, self._body_results = self._body_results, []
            for done, result in body_results:
                done(result)
        if self._results:
            results, self._results = self._results, []
            for name, arguments in results:
                getattr(engine.log, name)(*arguments)

    def transfer_leaderships(self, engine: Engine) -> None:
        """Transfer leaderships because the disk is full or hangs. Call within a turn."""
        if engine.now >= self._next_transfer_at and not engine.log.transfer():
            self._next_transfer_at = engine.now + TRANSFER_INTERVAL_S

    def close(self) -> None:
        self._tasks.close()

    # Callbacks from the tasks and the log writer

    def on_saved(self, group: GroupId, snapshot: Snapshot) -> None:
        self._enqueue("on_saved", group, snapshot)

    def on_save_failed(self, group: GroupId) -> None:
        self._enqueue("on_save_failed", group)

    def on_digested(self, group: GroupId, index: int, digest: bytes) -> None:
        self._enqueue("on_digested", group, index, digest)

    def on_fetched(self, group: GroupId, first: int, entries: Sequence[Entry]) -> None:
        self._enqueue("on_fetched", group, first, entries)

    def on_snapshot_fetched(
        self, group: GroupId, snapshot: Snapshot, offset: int, data: bytes
    ) -> None:
        self._enqueue("on_snapshot_fetched", group, snapshot, offset, data)

    def on_long(self, groups: Sequence[GroupId]) -> None:
        self._enqueue("compact", groups)

    def on_ready(self) -> None:
        self._schedule()

    def _enqueue(self, name: str, *arguments: Any) -> None:
        self._results.append((name, arguments))
        self._schedule()

    def _enqueue_body_result(self, done: Callable[[Any], None], result: Any) -> None:
        self._body_results.append((done, result))
        self._schedule()
