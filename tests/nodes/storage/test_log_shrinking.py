"""A log that a burst has made large becomes small again once it is quiet."""

from __future__ import annotations

import errno
import random
import time
from types import SimpleNamespace

import pytest

from coterie.bench.verification.simulation.disk import SimulatedDisk
from coterie.nodes.storage import log_writer
from coterie.nodes.storage.disk import Disk
from coterie.nodes.storage.log import Log, Mode
from coterie.nodes.storage.log_writer import QUIET_S, LogWriter
from coterie.protocols.records import (
    Entry,
    EntryRecord,
    Record,
    Snapshot,
    SnapshotRecord,
    StateRecord,
)

from support.memory_disk import MemoryDisk
from support.processes import until

FIRST = 2048
LAST = 60


def opened(disk: Disk, mode: Mode = "fsync") -> tuple[Log, dict]:
    log = Log(
        disk,
        node="n",
        incarnation=7,
        segment_bytes=16 * FIRST,
        first_segment_bytes=FIRST,
        mode=mode,
    )
    return log, log.open()


def entry(index: int) -> Record:
    return EntryRecord(1, Entry(index, 1, 0, 1, bytes(400)))


def snapshot(index: int, size: int = 100) -> Record:
    return SnapshotRecord(1, Snapshot(index, 1, size, b"d" * 16))


def write(log: Log, *records: Record) -> None:
    log.write(log.encode(records))


def release(log: Log) -> None:
    if log.release():
        log.remove_released()


def after_burst(disk: Disk, mode: Mode = "fsync") -> Log:
    log, _ = opened(disk, mode)
    write(log, StateRecord(0, 5, "voted", 0))
    for index in range(1, LAST + 1):
        write(log, entry(index))
        log.prepare()
    assert log.oversized
    return log


def size(disk: Disk) -> int:
    return sum(len(disk.read(name)) for name in disk.names())


def test_old_segments_go_once_no_group_needs_them() -> None:
    disk = MemoryDisk()
    log = after_burst(disk)
    log.shrink()
    release(log)
    assert log.shrinking and log.pinning() == [1] and len(log.read(1, 1, 1 << 20)) == LAST
    write(log, snapshot(LAST))
    release(log)
    assert size(disk) == FIRST and not (log.shrinking or log.oversized or log.pinning())
    log, groups = opened(disk)
    assert groups[0].vote == "voted"
    for index in range(LAST + 1, LAST + 4):
        write(log, entry(index))
    log.prepare()
    assert size(disk) == 3 * FIRST, "sizes double from the small one, also after a restart"


def test_a_log_is_not_shrunk_at_the_cost_of_larger_snapshots() -> None:
    disk = MemoryDisk()
    log = after_burst(disk)
    write(log, snapshot(1, size(disk)))
    assert not log.oversized


@pytest.mark.slow
@pytest.mark.parametrize("mode", ["fsync", "relaxed"])
def test_a_crash_at_any_step_loses_nothing(mode: Mode) -> None:
    for seed in range(60):
        disk = SimulatedDisk(random.Random(seed), 1)
        log = after_burst(disk, mode)
        write(log, snapshot(1))  # syncs a relaxed log
        disk.settle()
        log.shrink()
        if seed % 2:
            write(log, snapshot(LAST - 1), entry(LAST))
            release(log)
        disk.crash()
        log, groups = opened(disk, mode)
        indexes = [entry.index for entry in groups[1].entries]
        assert indexes == list(range(groups[1].snapshot.index + 1, LAST + 1))
        assert groups[0].vote == "voted" and log.unclean == (mode == "relaxed")
        log.shrink()
        write(log, snapshot(LAST))
        release(log)
        assert size(disk) == FIRST and opened(disk, mode)[1][0].vote == "voted"


def test_a_full_disk_postpones_shrinking() -> None:
    class Filling(MemoryDisk):
        full = False

        def create(self, name: str, size: int) -> None:
            if self.full:
                raise OSError(errno.ENOSPC, "No space left on device")
            super().create(name, size)

    disk = Filling()
    log = after_burst(disk)
    disk.full = True
    log.shrink()
    write(log, snapshot(LAST))
    assert log.oversized and not log.shrinking
    disk.full = False
    log.shrink()
    release(log)
    assert size(disk) == FIRST


def test_entries_that_must_stay_are_not_rewritten_without_end() -> None:
    disk = MemoryDisk()
    log = after_burst(disk)
    for _ in range(2):
        assert log.oversized
        log.shrink()
        write(log, *map(entry, range(1, LAST + 1)))
        release(log)
    assert not log.oversized and not log.shrinking
    write(log, snapshot(LAST))
    assert log.oversized


def test_the_writer_shrinks_only_a_quiet_log_and_then_sleeps(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    clock = SimpleNamespace(now=0.0, perf_counter=time.perf_counter)
    clock.monotonic = lambda: clock.now
    monkeypatch.setattr(log_writer, "time", clock)
    monkeypatch.setattr(log_writer, "QUIET_BYTES", FIRST)
    monkeypatch.setattr(log_writer, "SHRINK_POLL_S", 0.001)
    disk, requests, errors = MemoryDisk(), [], []
    log = after_burst(disk)
    writer = LogWriter(
        log,
        lambda _: None,
        lambda call, *arguments: call(*arguments),
        on_failed=errors.append,
        on_long=requests.append,
    )
    try:
        clock.now = QUIET_S  # the interval that held the burst ends
        writer.submit(1, [])
        until(lambda: writer._idle_s == 0.001, "the writer has looked at the log")
        assert not log.shrinking
        clock.now += QUIET_S
        until(lambda: log.shrinking, "the log shrinks without another write")
        writer.submit(2, [snapshot(LAST)])
        until(lambda: not log.shrinking, "the old segments are gone")

        def sleeps() -> bool:
            clock.now += QUIET_S
            return writer._idle_s is None

        until(sleeps, "the writer has no timer")
    finally:
        writer.close()
    assert size(disk) == FIRST and requests and not errors
