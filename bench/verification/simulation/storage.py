"""The WAL and snapshots of a simulated node: production code on simulated disks.

Scheduled events replace the disk threads. Writes queued during a sync form the next batch, and a
failed call stops the node at once.
"""

from __future__ import annotations

import contextlib
import random
from collections import deque
from collections.abc import Callable, Mapping, Sequence
from copy import deepcopy
from typing import Any, NoReturn, Protocol

from ....nodes.storage.bodies import BodyStore
from ....nodes.storage.disk import RETRY_FULL_S, DiskError, DiskFull, disk_error
from ....nodes.storage.log import Log
from ....nodes.storage.log_writer import COMPACTION_RETRY_S
from ....nodes.storage.snapshots import SnapshotStore
from ....protocols.records import Entry, GroupId, GroupState, Record
from ....protocols.replica.body_files import FileName
from .disk import SimulatedDisk
from .scenario import Scenario
from .scheduler import Scheduler
from .volume import LOG_BYTES_PER_S, SPEEDUP, Volume

FIRST_SEGMENT_BYTES = 8 * 1024

WAIT_SHARE = 0.3
"""How often the loop waits for a lone write."""

SHRINK_SHARE = 0.01
"""An oversized log shrinks after this share of the writes, and not only when it is quiet."""


class ForgetfulLog(Log):
    """Hides entries covered by the snapshot, so that lagging peers need a snapshot transfer."""

    def read(self, group: GroupId, first: int, bytes_max: int) -> list[Entry]:
        snapshot = self.snapshot(group)
        if snapshot is not None and first <= snapshot.index:
            return []
        return super().read(group, first, bytes_max)


class LogGone(Exception):
    """The directory has a cluster id but no WAL. A real node takes a new incarnation."""


class StorageListener(Protocol):
    """The process that uses the storage. `life` changes whenever it starts or stops."""

    name: str
    life: int

    def on_durable(self, records: Sequence[Record]) -> None: ...
    def on_submit_failed(self, error: DiskError) -> NoReturn: ...
    def on_full(self, error: DiskFull) -> None: ...
    def on_long(self, groups: list[GroupId]) -> None: ...
    def on_disk_error(self, error: Exception) -> None: ...


class Storage:
    """One node's disks, with `log` and `snapshots` open while it runs. After a crash the records
    `in_flight` are either all there or all missing."""

    # No simulated disk is slow enough for the limits that the turn sets on these.
    backlog, hangs = 0, False

    def __init__(
        self, node: StorageListener, source: random.Random, scenario: Scenario, scheduler: Scheduler
    ) -> None:
        self.node = node
        self.scenario = scenario
        self.scheduler = scheduler
        self.random = source
        self._shrinks = scenario.stream(f"shrinks/{node.name}")
        self.torn = 0
        """Power losses that interrupted a write."""
        self.disk = SimulatedDisk(
            scenario.stream(f"disk/{node.name}"), self.random.getrandbits(62) + 1
        )
        self.snapshot_disk = SimulatedDisk(scenario.stream(f"snapshots/{node.name}"), 0)
        self._mount()
        self.sync_s = self.scenario.drawn.sync_s
        self.slow_until_s = 0.0
        self.stall_share = 0.0 if scenario.options.is_calm else 0.01
        """The share of syncs that stall although the disk is not slow."""
        self._waits = scenario.stream(f"waits/{node.name}")
        self._is_awaited = False
        self.in_flight: list[Record] = []
        self._empty = True
        """The disks have not been opened yet."""
        self.log: Log | None = None
        self.snapshots: SnapshotStore | None = None
        self.body_files: list[FileName] = []
        """Those found at the last start. They share the disk of the snapshots."""
        self._clear()

    def _mount(self) -> None:
        """A replacement has the capacity of the disk that it replaces."""
        if (small := self.scenario.small_disks) is not None:
            capacity = small.draw_capacity(self.scenario.stream(f"capacity/{self.node.name}"))
            self.disk.volume = self.snapshot_disk.volume = Volume(capacity, self.disks)

    @property
    def volume(self) -> Volume:
        """Only in runs with small disks."""
        assert self.disk.volume is not None
        return self.disk.volume

    def _clear(self) -> None:
        self.durable = 0
        self.notify = True
        self._writes: list[tuple[int, Sequence[Record]]] = []
        self._writing = False
        self._jobs: deque[tuple[Callable[[], Any], Callable[[Any], None]]] = deque()
        self._compaction: tuple[int, float] = (0, 0.0)
        self._full = False

    @property
    def disks(self) -> tuple[SimulatedDisk, SimulatedDisk]:
        return self.disk, self.snapshot_disk

    @property
    def suspect(self) -> bool:
        """Whether a disk has, or is about to have, undetected damage."""
        return any(disk.suspect for disk in self.disks)

    def mark_verified(self) -> None:
        """Recovery succeeded, so damage it did not need to read is harmless."""
        for disk in self.disks:
            disk.mark_verified()

    def copy(self) -> tuple[SimulatedDisk, SimulatedDisk]:
        """Take a crash-consistent copy of both disks, like a VM snapshot."""
        disks = deepcopy(self.disks)
        for disk in disks:
            disk.crash()
            disk.heal()
        return disks

    def replace(self) -> None:
        """Install empty disks with a new incarnation."""
        self.disk = SimulatedDisk(
            random.Random(self.random.getrandbits(62)), self.random.getrandbits(62) + 1
        )
        self.snapshot_disk = SimulatedDisk(random.Random(self.random.getrandbits(62)), 0)
        self._mount()
        self.in_flight = []
        self._empty = True

    def open(self) -> Mapping[GroupId, GroupState]:
        """Recover as a real node does, raising the same errors."""
        self._clear()
        if self.disk.volume is not None:
            with contextlib.suppress(OSError):  # a real node runs without its reserve too
                self.disk.volume.restore_reserve()
        try:
            log = (ForgetfulLog if self.scenario.drawn.forgetful else Log)(
                self.disk,
                node=self.node.name,
                incarnation=self.disk.incarnation,
                segment_bytes=self.scenario.drawn.segment_bytes,
                first_segment_bytes=FIRST_SEGMENT_BYTES,
            )
            recovered = log.open()
            if log.fresh and self.disk.cluster and not self._empty:
                raise LogGone
            snapshots = SnapshotStore(self.snapshot_disk)
            named = {g: state.snapshot for g, state in recovered.items() if state.snapshot}
            try:
                snapshots.clean(named)
                self.body_files = BodyStore(self.snapshot_disk).open()
            except OSError as error:
                raise disk_error("opening the snapshots", error) from error
        finally:
            self._settle()
        self._empty = False
        self.log, self.snapshots = log, snapshots
        return recovered

    def close(self) -> None:
        """Close gracefully, with no write in flight."""
        assert self.log is not None
        self.log.close()
        self.stop()

    def stop(self) -> None:
        """The process has exited and its disk calls are complete."""
        self._settle()
        self._forget()

    def lose_power(self) -> None:
        """Drop memory and a random part of the unsynced writes."""
        self._prepare_in_part()
        self._forget()
        for disk in self.disks:
            self.torn += disk.crash()

    def kill(self) -> None:
        """Kill the process. The next one reads what this one wrote, synced or not."""
        self._prepare_in_part()
        self._forget()
        for disk in self.disks:
            disk.kill()

    def _prepare_in_part(self) -> None:
        """Sometimes crash while the next segment is being allocated."""
        if self.log is not None and self.log.wants_segment and self.random.random() < 0.5:
            with contextlib.suppress(DiskError):  # the process ends anyway
                self.log.prepare()

    def _forget(self) -> None:
        self.log = self.snapshots = None
        self._clear()

    def _settle(self) -> None:
        for disk in self.disks:
            disk.settle()

    # The WAL writer

    @property
    def idle(self) -> bool:
        """Everything submitted is on disk."""
        return not self._writing

    @property
    def stalled(self) -> bool:
        """A write waits for space. A graceful stop gives it up, as `LogWriter.close` does."""
        return self.log is not None and self.log.stalled

    def submit(self, write_number: int, records: Sequence[Record]) -> None:
        self._writes.append((write_number, records))
        if not self._writing:
            try:
                self._write()
            except DiskError as error:
                self.node.on_submit_failed(error)

    @property
    def is_quick(self) -> bool:
        return not self._writing and self._waits.random() < WAIT_SHARE

    def submit_and_wait(self, write_number: int, records: Sequence[Record]) -> None:
        """A turn takes no simulated time, so the write either ends at once or is not awaited."""
        self.notify, self._is_awaited = False, self._waits.random() < 0.8
        try:
            self.submit(write_number, records)
        finally:
            self._is_awaited = False

    def _write(self) -> None:
        assert self.log is not None
        writes, self._writes = self._writes, []
        self._writing = True
        records = self.in_flight = [record for write in writes for record in write[1]]
        batch = self.log.encode(records)
        try:
            self.log.write(batch)
        except DiskFull as error:
            self._wait_for_space(error, writes[-1][0])
        else:
            self._sync(writes[-1][0], len(batch.payload))

    def _wait_for_space(self, error: DiskFull, number: int) -> None:
        """Retry the stalled write, as `LogWriter` does."""

        def retry() -> None:
            assert self.log is not None
            try:
                self.log.resume()
            except DiskFull as again:
                self._wait_for_space(again, number)
            except DiskError as failure:
                self.node.on_disk_error(failure)
            else:
                self._sync(number)

        self._writing = True
        self.node.on_full(error)
        self.call_later(RETRY_FULL_S, retry)

    def call_later(self, seconds: float, callback: Callable[[], None]) -> None:
        """Set a timer that ends with the process."""
        life = self.node.life

        def fire() -> None:
            if life == self.node.life and self.log is not None:
                callback()

        self.scheduler.at(self.scheduler.now + seconds, fire)

    def _sync(self, number: int, size: int = 0) -> None:
        draw = self.random.random()
        seconds = self.sync_s * (0.5 + draw)
        if self.disk.volume is not None:
            seconds += size / LOG_BYTES_PER_S
        if draw < self.stall_share or self.scheduler.now < self.slow_until_s:
            seconds += self.random.random() * 0.5
        elif self._is_awaited:
            self._end_write(number)
            return
        self.scheduler.at(self.scheduler.now + seconds, self._written, self.node.life, number)

    def _end_write(self, number: int) -> None:
        self.disk.settle()
        records, self.in_flight = self.in_flight, []
        self._writing = False
        self.durable = number
        self.node.on_durable(records)

    def _written(self, life: int, number: int) -> None:
        if life != self.node.life or self.log is None:
            return
        self._end_write(number)
        try:
            self._maintain_segments()
            if self._writes:
                self._write()
        except DiskFull as error:
            self._wait_for_space(error, number)
        except DiskError as error:
            self.node.on_disk_error(error)

    def _maintain_segments(self) -> None:
        """Allocate the next segment and remove released ones, as `LogWriter` does."""
        assert self.log is not None
        if self.log.oversized and self._shrinks.random() < SHRINK_SHARE:
            self.log.shrink()
            self.disk.settle()
        wants = self.log.wants_segment
        if not wants:
            self._full = False
        elif not self._full:
            try:
                self.log.prepare()
            except DiskFull as error:
                self._full = True
                self.node.on_full(error)
            self.disk.settle()
        oldest, now = self.log.oldest, self.scheduler.now
        retry_s = COMPACTION_RETRY_S / (1 if self.disk.volume is None else SPEEDUP)
        if oldest != self._compaction[0] or now >= self._compaction[1] + retry_s:
            groups = self.log.pinning()
            if groups:
                self._compaction = oldest, now
                self.node.on_long(groups)
        if self.log.release():
            self.disk.settle()
            self.log.remove_released()
            self.disk.settle()

    # Background jobs

    def execute(self, job: Callable[[], Any], done: Callable[[Any], None]) -> None:
        self._jobs.append((job, done))
        if len(self._jobs) == 1:
            self._begin_job()

    def _begin_job(self) -> None:
        """Run the first job now and report its result after a simulated delay."""
        result = self._jobs[0][0]()
        seconds = self.sync_s * self.random.random()
        if self.scheduler.now < self.slow_until_s:
            seconds += self.random.random() * 0.5
        self.scheduler.at(self.scheduler.now + seconds, self._end_job, self.node.life, result)

    def _end_job(self, life: int, result: Any) -> None:
        if life != self.node.life:
            return
        self.snapshot_disk.settle()
        self._jobs[0][1](result)
        if life != self.node.life:
            return  # the callback stopped the node
        self._jobs.popleft()
        if self._jobs:
            self._begin_job()
