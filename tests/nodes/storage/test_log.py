"""Acknowledged WAL writes survive crashes and disk failures."""

from __future__ import annotations

import asyncio
import errno
import itertools
import threading
from collections.abc import Callable
from types import SimpleNamespace
from typing import Any

import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from coterie.nodes.storage import wal
from coterie.nodes.storage.disk import Disk, DiskError, DiskFailed, DiskFull
from coterie.nodes.storage.log import Log, Mode
from coterie.nodes.storage.log_writer import LogWriter
from coterie.nodes.storage.segments import Segments
from coterie.nodes.storage.wal import CorruptLog, ForeignLog
from coterie.nodes.storage.wal_reader import recover
from coterie.protocols.records import Entry, EntryRecord, GroupState, Record, StateRecord

from support.memory_disk import FailingDisk, MemoryDisk

DEADLINE_S = 30


def make(disk: Disk, *, segment_bytes: int = 4096, mode: Mode = "fsync") -> Log:
    return Log(disk, node="node1", incarnation=7, segment_bytes=segment_bytes, mode=mode)


def entry(index: int, term: int = 1, size: int = 40, group: int = 1) -> Record:
    return EntryRecord(group, Entry(index, term, index * 10, 1, bytes(size)))


def state(term: int, vote: str = "node1", commit: int = 0, group: int = 1) -> Record:
    return StateRecord(group, term, vote, commit)


def indexes(groups: dict[int, GroupState], group: int = 1) -> list[int]:
    return [entry.index for entry in groups[group].entries] if group in groups else []


def apply(model: dict[int, GroupState], records: list[Record]) -> None:
    for record in records:
        kept = model.setdefault(record.group, GroupState(entries=[]))
        if isinstance(record, StateRecord):
            kept.term, kept.vote, kept.commit = record.term, record.vote, record.commit
        else:
            kept.entries = [*kept.entries[: record.entry.index - 1], record.entry]


@st.composite
def histories(draw: st.DrawFn) -> list[list[Record]]:
    """Batches a correct raft could write: no gaps, terms never fall."""
    lengths: dict[int, list[int]] = {}
    terms: dict[int, int] = {}
    batches = []
    for _ in range(draw(st.integers(0, 8))):
        batch: list[Record] = []
        for _ in range(draw(st.integers(0, 6))):
            group = draw(st.integers(0, 3))
            entries = lengths.setdefault(group, [])
            term = terms[group] = terms.get(group, 1) + draw(st.sampled_from([0, 0, 0, 1]))
            if draw(st.booleans()):
                batch.append(StateRecord(group, term, draw(st.sampled_from(["", "b"])), 0))
            else:
                index = draw(st.integers(max(1, len(entries) - 2), len(entries) + 1))
                del entries[index - 1 :]
                entries.append(term)
                batch.append(entry(index, term, draw(st.sampled_from([0, 40, 700])), group))
        batches.append(batch)
    return batches


@pytest.mark.slow
@settings(max_examples=150, deadline=None)
@given(histories(), st.sampled_from(["fsync", "relaxed"]), st.integers(0, 8))
def test_a_log_holds_what_a_dict_holds(batches: list[list[Record]], mode: Mode, at: int) -> None:
    disk, model = MemoryDisk(), dict[int, GroupState]()
    log = make(disk, segment_bytes=2048, mode=mode)
    assert log.open() == {}
    for number, batch in enumerate(batches):
        if number == at:
            log.close()
            log = make(disk, segment_bytes=2048, mode=mode)
            assert log.open() == model
        log.write(log.encode(batch))
        apply(model, batch)
    log.close()
    log = make(disk, segment_bytes=2048, mode=mode)
    assert log.open() == model
    assert not log.unclean


@pytest.mark.slow
@settings(max_examples=150, deadline=None)
@given(histories(), st.randoms(use_true_random=False))
def test_a_crash_in_any_write_loses_at_most_that_write(
    batches: list[list[Record]], random: Any
) -> None:
    """The disk dies at any operation; each sector not yet synced is kept or lost."""
    memory, confirmed = MemoryDisk(), list[list[Record]]()
    disk = FailingDisk(memory, random.randint(4, 40), late=random.random() < 0.5)
    log = make(disk, segment_bytes=1024)
    tried: list[list[Record]] = []
    try:
        log.open()
        for batch in batches:
            tried = [batch]
            log.write(log.encode(batch))
            confirmed.append(batch)
            tried = []
    except DiskError:
        pass
    found = make(memory.crash(lambda name, at: random.random() < 0.5)).open()
    allowed = []
    for written in (confirmed, confirmed + tried):
        allowed.append(dict[int, GroupState]())
        for batch in written:
            apply(allowed[-1], batch)
    assert found in allowed


def test_segments_roll_and_each_begins_with_every_state() -> None:
    disk = MemoryDisk()
    log = make(disk, segment_bytes=2048)
    log.open()
    log.write(log.encode([state(1, group=0), state(1, group=1)]))
    for index in range(1, 60):
        log.write(log.encode([entry(index, size=100)]))
    assert len(disk.files) > 3
    assert sorted(disk.files) == [f"{number:04d}.wal" for number in range(1, len(disk.files) + 1)]
    batches: list[wal.Batch] = []
    recover(range(1, len(disk.files) + 1), lambda n: disk.read(f"{n:04d}.wal"), batches.append)
    first = {batch.segment: batch.records for batch in reversed(batches)}
    assert all(records[:2] == [state(1, group=0), state(1)] for records in first.values())
    assert indexes(make(disk).open()) == list(range(1, 60))


def test_a_batch_larger_than_a_segment_gets_one_of_its_own() -> None:
    disk = MemoryDisk()
    log = make(disk, segment_bytes=1024)
    log.open()
    log.write(log.encode([entry(1, size=10_000)]))
    log.write(log.encode([entry(2)]))
    assert indexes(make(disk).open()) == [1, 2]


def test_segments_grow() -> None:
    disk = MemoryDisk()
    log = Log(disk, node="a", incarnation=1, segment_bytes=8192, first_segment_bytes=2048)
    log.open()
    for index in range(1, 30):
        log.write(log.encode([entry(index, size=900)]))
    sizes = [len(disk.files[name]) for name in sorted(disk.files)]
    assert sizes[:4] == [2048, 4096, 8192, 8192]


@pytest.mark.parametrize(
    "records",
    [
        [entry(2)],
        [entry(1), entry(3)],
        [entry(1, term=2), entry(2, term=1)],
        [state(3), state(2)],
    ],
)
def test_records_that_make_no_sense_are_corruption(records: list[Record]) -> None:
    disk = MemoryDisk()
    log = make(disk)
    log.open()
    log.write(log.encode(records))
    with pytest.raises(CorruptLog, match="group 1"):
        make(disk).open()


def test_a_conflict_replaces_the_rest() -> None:
    disk = MemoryDisk()
    log = make(disk)
    log.open()
    log.write(log.encode([entry(1), entry(2), entry(3)]))
    log.write(log.encode([entry(2, term=2)]))
    entries = make(disk).open()[1].entries
    assert [(kept.index, kept.term) for kept in entries] == [(1, 1), (2, 2)]


def test_another_node_or_incarnation_is_refused() -> None:
    disk = MemoryDisk()
    make(disk).open()
    for node, incarnation in (("node2", 7), ("node1", 8)):
        with pytest.raises(ForeignLog, match="node1"):
            Log(disk, node=node, incarnation=incarnation).open()


def test_only_a_newly_created_log_is_fresh() -> None:
    disk = MemoryDisk()
    first, second = make(disk), make(disk)
    first.open()
    second.open()
    assert (first.fresh, second.fresh) == (True, False)


def test_a_torn_write_is_cut_and_written_over() -> None:
    for lost in itertools.product([False, True], repeat=4):
        disk = MemoryDisk()
        log = make(disk, segment_bytes=8192)
        log.open()
        log.write(log.encode([entry(1)]))
        disk.sync = lambda name: None  # type: ignore[method-assign]
        log.write(log.encode([EntryRecord(1, Entry(2, 1, 20, 1, b"torn" * 425))]))
        sectors = iter(lost)
        assert len(disk.unsynced()) == 4
        after = disk.crash(lambda name, at, sectors=sectors: next(sectors))  # type: ignore[misc]
        log = make(after, segment_bytes=8192)
        expected = [1] if any(lost) else [1, 2]
        assert indexes(log.open()) == expected
        assert bool(log.torn_bytes) == (any(lost) and not all(lost))
        log.write(log.encode([entry(len(expected) + 1, size=300)]))
        assert indexes(make(after).open()) == [*expected, len(expected) + 1]


def test_unsynced_writes_of_a_killed_process_are_synced_on_opening() -> None:
    """It is read back from the page cache, and raft counts on it: it must outlive a power cut."""
    disk = MemoryDisk()
    log = make(disk)
    log.open()
    log.write(log.encode([state(4)]))
    sync, disk.sync = disk.sync, lambda name: None  # type: ignore[method-assign]
    log.write(log.encode([state(5, "node2")]))
    disk.sync = sync  # type: ignore[method-assign]
    for _ in range(2):
        found = make(disk).open()[1]
        assert (found.term, found.vote) == (5, "node2")
        disk = disk.crash(lambda name, at: True)


@pytest.mark.parametrize("late", [False, True])
@pytest.mark.parametrize("code", [errno.EIO, errno.ENOSPC])
def test_any_operation_may_fail(code: int, late: bool) -> None:
    """The n-th fails, for every n: the error is typed, sticks, and what was confirmed stays."""
    for at in itertools.count(1):
        memory = MemoryDisk()
        disk = FailingDisk(memory, at, code=code, late=late)
        log, confirmed = make(disk, segment_bytes=1024), 0
        error: DiskError | None = None
        try:
            log.open()
            for index in range(1, 12):
                log.write(log.encode([entry(index, size=200), state(1)]))
                confirmed = index
        except DiskError as raised:
            error = raised
        if error is None:
            assert at > 20, "the disk was hardly used"
            return
        # What a sync had no space for may be lost.
        full = code == errno.ENOSPC and disk.failed != "sync"
        assert isinstance(error, DiskFull if full else DiskFailed)
        used = disk.count
        with pytest.raises((DiskError, RuntimeError)):
            log.write(log.encode([entry(confirmed + 1)]))
        assert disk.count == used, "a log that failed touches the disk no more"
        before, after = list(range(1, confirmed + 1)), list(range(1, confirmed + 2))
        found = indexes(make(memory.crash(lambda name, at: True)).open())
        assert found == before or (late and found == after)
        found = indexes(make(memory.crash(lambda name, at: False)).open())
        assert found in (before, after)


def test_relaxed_syncs_terms_and_votes_and_detects_an_unclean_shutdown() -> None:
    disk = MemoryDisk()
    log = make(disk, mode="relaxed")
    log.open()
    assert not log.unclean
    log.write(log.encode([state(1), entry(1)]))
    assert disk.unsynced() == []
    log.write(log.encode([entry(2), state(1, commit=1)]))
    assert disk.unsynced() != []
    log.write(log.encode([state(1, vote="node2", commit=1)]))
    assert disk.unsynced() == []
    log.write(log.encode([entry(3)]))
    after = disk.crash(lambda name, at: True)
    for mode in ("relaxed", "fsync"):  # once unclean, always: neither mode washes it away
        reopened = make(after, mode=mode)
        assert indexes(reopened.open()) == [1, 2]
        assert reopened.unclean
        reopened.close()


def test_relaxed_closed_is_clean_and_all_there() -> None:
    disk = MemoryDisk()
    log = make(disk, mode="relaxed", segment_bytes=1024)
    log.open()
    for index in range(1, 20):
        log.write(log.encode([entry(index, size=100)]))
    log.close()
    after = disk.crash(lambda name, at: True)
    reopened = make(after)
    assert indexes(reopened.open()) == list(range(1, 20))
    assert not reopened.unclean


def test_relaxed_loses_no_segment_but_the_last() -> None:
    disk = MemoryDisk()
    log = make(disk, mode="relaxed", segment_bytes=1024)
    log.open()
    for index in range(1, 20):
        log.write(log.encode([entry(index, size=100)]))
    last = max(disk.files)
    assert all(name == last for name, _ in disk.unsynced())
    reopened = make(disk.crash(lambda name, at: True))
    kept = indexes(reopened.open())
    assert kept == list(range(1, len(kept) + 1))
    assert reopened.unclean


@pytest.mark.parametrize(("reserved", "next_bytes"), [(0, 6144), (4 * 6144, 2 * 6144)])
def test_the_reserve_counts_as_room_whether_or_not_it_is_released(reserved, next_bytes) -> None:
    disk = MemoryDisk()
    segments = Segments(disk, 1 << 16, 6144)
    segments.roll("node1", 7, None, 0).append(wal.RECORDS, 0, bytes(3500))
    disk.has_room = lambda size: size <= 5 * 6144
    disk.reserved_bytes = lambda: reserved
    segments.prepare()
    assert segments.bytes == 6144 + next_bytes


def test_a_segment_made_ahead_is_used_and_one_not_begun_is_made_anew() -> None:
    disk = MemoryDisk()
    log = make(disk, segment_bytes=2048)
    log.open()
    log.prepare()
    assert len(disk.files) == 1, "not yet half full"
    index = 0
    while not log.wants_segment:
        index += 1
        log.write(log.encode([entry(index)]))
    log.prepare()
    assert len(disk.files) == 2
    assert indexes(make(disk.crash(lambda name, at: True)).open()) == list(range(1, index + 1))
    while len(disk.files) == 2:
        index += 1
        log.write(log.encode([entry(index, size=150)]))
    assert indexes(make(disk).open()) == list(range(1, index + 1))


class Driver:
    """A writer on a loop, with what it told."""

    def __init__(self, disk: Disk, **options: Any) -> None:
        self.log = make(disk, segment_bytes=2048)
        self.log.open()
        self.durable: list[int] = []
        self.errors: list[Exception] = []
        self.full: list[DiskFull] = []
        self.changed = asyncio.Event()
        self.writer = LogWriter(
            self.log,
            lambda number: self._note(self.durable.append, number),
            asyncio.get_running_loop().call_soon_threadsafe,
            on_failed=lambda error: self._note(self.errors.append, error),
            on_full=lambda error: self._note(self.full.append, error),
            **options,
        )

    def _note(self, note: Callable[[Any], None], value: object) -> None:
        note(value)
        self.changed.set()

    async def until(self, condition: Callable[[], object]) -> None:
        async with asyncio.timeout(DEADLINE_S):
            while not condition():
                self.changed.clear()
                await self.changed.wait()


class SlowDisk(MemoryDisk):
    """Its syncs wait for a gate."""

    def __init__(self) -> None:
        super().__init__()
        self.gate = threading.Event()
        self.gate.set()
        self.reached = threading.Event()
        self.syncs = 0

    def sync(self, name: str) -> None:
        self.reached.set()
        assert self.gate.wait(DEADLINE_S)
        self.syncs += 1
        super().sync(name)


def test_queued_writes_become_one_batch() -> None:
    async def run() -> None:
        disk = SlowDisk()
        driver = Driver(disk)
        before = disk.syncs
        disk.gate.clear()
        try:
            for number in range(1, 11):
                driver.writer.submit(number, [entry(number, size=20)])
            assert driver.writer.backlog == 10
            assert driver.durable == []
        finally:
            disk.gate.set()
        await driver.until(lambda: driver.durable[-1:] == [10])
        assert disk.syncs - before <= 2
        assert driver.writer.backlog == 0
        p50, p99 = driver.writer.write_times()
        assert 0 < p50 <= p99
        driver.writer.close()
        driver.writer.close()
        assert indexes(make(disk).open()) == list(range(1, 11))

    asyncio.run(run())


def test_an_awaited_write_needs_no_callback(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("coterie.nodes.storage.log_writer.WAIT_S", DEADLINE_S)

    async def run() -> None:
        driver = Driver(MemoryDisk())
        for number in range(1, 4):
            driver.writer.submit_and_wait(number, [entry(number)])
            assert driver.writer.durable == number
        driver.writer.close()
        await asyncio.sleep(0)
        assert driver.durable == []

    asyncio.run(run())


def test_the_loop_waits_only_once_for_a_hung_disk() -> None:
    async def run() -> None:
        disk = SlowDisk()
        driver = Driver(disk)
        disk.gate.clear()
        try:
            assert driver.writer.is_quick
            driver.writer.submit_and_wait(1, [entry(1)])
            assert not driver.writer.durable and not driver.writer.is_quick
            driver.writer.notify = True
        finally:
            disk.gate.set()
        await driver.until(lambda: driver.durable == [1])
        driver.writer.close()

    asyncio.run(run())


def test_a_hung_write_is_reported_until_it_ends(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    monkeypatch.setattr("coterie.nodes.storage.log_writer.HANGS_S", 0.0)

    async def run() -> None:
        disk = SlowDisk()
        driver = Driver(disk)
        assert not driver.writer.hangs
        disk.reached.clear()
        disk.gate.clear()
        try:
            driver.writer.submit(1, [entry(1)])
            assert disk.reached.wait(DEADLINE_S)
            assert driver.writer.hangs
            assert 0 < driver.writer.waited_s <= driver.writer.write_times()[1]
        finally:
            disk.gate.set()
        await driver.until(lambda: driver.durable == [1])
        driver.writer.close()
        assert not driver.writer.hangs

    asyncio.run(run())


def test_a_sync_that_hangs_between_writes_is_reported() -> None:
    async def run() -> None:
        disk = SlowDisk()
        driver = Driver(disk)
        releasing, released = threading.Event(), threading.Event()

        def release() -> bool:  # The real one syncs a record of the obsolete segments.
            releasing.set()
            return not released.wait(DEADLINE_S)

        driver.log.release = release
        try:
            driver.writer.submit(1, [entry(1)])
            assert releasing.wait(DEADLINE_S)
            assert driver.writer.waited_s > 0
        finally:
            released.set()
            driver.writer.close()
        assert driver.writer.waited_s == 0

    asyncio.run(run())


def test_a_large_backlog_of_writes_is_never_refused() -> None:
    """A copy of many small entries, or a node that catches up with them while its disk is slow."""

    async def run() -> None:
        disk = SlowDisk()
        driver = Driver(disk)
        disk.gate.clear()
        many = 32_768
        try:
            for number in range(1, 4):
                first = (number - 1) * many + 1
                records = [entry(index, size=0) for index in range(first, first + many)]
                driver.writer.submit(number, records)
            assert driver.writer.backlog == 3 * many
        finally:
            disk.gate.set()
        await driver.until(lambda: driver.durable[-1:] == [3])
        driver.writer.close()
        assert not driver.errors
        assert len(indexes(make(disk).open())) == 3 * many

    asyncio.run(run())


def test_close_writes_what_is_queued() -> None:
    async def run() -> None:
        disk = MemoryDisk()
        driver = Driver(disk)
        for number in range(1, 101):
            driver.writer.submit(number, [entry(number)])
        driver.writer.close()
        await driver.until(lambda: driver.durable[-1:] == [100])
        assert driver.durable == sorted(driver.durable)
        assert indexes(make(disk.crash(lambda name, at: True)).open()) == list(range(1, 101))

    asyncio.run(run())


def test_a_failed_write_is_reported_once_and_stops_the_writer() -> None:
    async def run() -> None:
        memory = MemoryDisk()
        disk = FailingDisk(memory, 10)
        driver = Driver(disk)
        number = 0
        while driver.writer.failed is None:
            number += 1
            driver.writer.submit(number, [entry(number)])
            await driver.until(lambda: driver.durable[-1:] == [number] or driver.errors)  # noqa: B023
        used = disk.count
        driver.writer.submit(number + 1, [entry(number + 1)])
        driver.writer.close()
        await driver.until(lambda: driver.errors)
        assert disk.count == used
        assert [type(error) for error in driver.errors] == [DiskFailed]
        assert driver.durable == list(range(1, number))

    asyncio.run(run())


class SmallDisk(MemoryDisk):
    """Has room for one segment, until `full` is cleared."""

    full = True

    def create(self, name: str, size: int) -> None:
        if self.files and self.full:
            raise OSError(errno.ENOSPC, "No space left on device")
        super().create(name, size)


def test_a_stalled_log_takes_released_space_without_a_whole_pause(monkeypatch) -> None:
    monkeypatch.setattr("coterie.nodes.storage.log_writer.RETRY_FULL_S", 10 * DEADLINE_S)

    async def run() -> None:
        disk = SmallDisk()
        driver = Driver(disk)
        try:
            driver.writer.submit(1, [entry(index) for index in range(1, 200)])
            await driver.until(lambda: driver.full)
            assert driver.log.stalled
            disk.full = False
            await driver.until(lambda: driver.durable == [1])
        finally:
            driver.writer.close()

    asyncio.run(run())


@pytest.mark.parametrize("freed", [False, True])
def test_a_full_disk_is_reported_early_and_then_writes_wait(freed: bool) -> None:
    async def run() -> None:
        disk = SmallDisk()
        driver = Driver(disk)
        number = 0
        while not driver.log.stalled:
            number += 1
            driver.writer.submit(number, [entry(number)])
            await driver.until(lambda: driver.durable[-1:] == [number] or driver.log.stalled)  # noqa: B023
        assert 0 < driver.full[0].room <= 1024
        driver.writer.submit(number + 1, [entry(number + 1)])
        disk.full = not freed
        last = number + 1 if freed else number - 1
        await driver.until(lambda: driver.durable[-1] == last)
        driver.writer.close()
        assert driver.writer.failed is None
        assert indexes(make(disk.crash(lambda name, at: True)).open()) == list(range(1, last + 1))

    asyncio.run(run())


@pytest.mark.parametrize("mode", ["fsync", "relaxed"])
def test_a_stalled_write_resumes_but_a_failed_sync_does_not(mode: str) -> None:
    resumed = set()
    for at in range(1, 40):
        memory = MemoryDisk()
        disk = FailingDisk(memory, at, code=errno.ENOSPC, late=False)
        log = make(disk, segment_bytes=1024, mode=mode)
        try:
            log.open()
            for index in range(1, 12):
                try:
                    log.write(log.encode([entry(index, size=200), state(1)]))
                except DiskError:
                    if not log.stalled:
                        raise
                    resumed.add(disk.failed)
                    log.resume()
        except DiskError:
            continue
        assert indexes(make(memory.crash(lambda name, at: True)).open()) == list(range(1, 12))
    assert resumed == {"create", "write"}


def test_the_recent_write_time_ignores_an_outlier_and_old_writes(monkeypatch) -> None:
    clock = SimpleNamespace(now=0.0, sync_s=0.0)
    clock.perf_counter = clock.monotonic = lambda: clock.now
    monkeypatch.setattr("coterie.nodes.storage.log_writer.time", clock)

    class TimedDisk(MemoryDisk):
        def sync(self, name: str) -> None:
            clock.now += clock.sync_s
            clock.sync_s = 0.0
            super().sync(name)

    async def run() -> None:
        driver, seen = Driver(TimedDisk()), []
        try:
            for number, sync_s in enumerate([0, 0, 0, 0, 0, 0, 9, 1, 1, 1], 1):
                clock.sync_s = sync_s
                driver.writer.submit(number, [entry(number, size=1)])
                await driver.until(lambda number=number: number in driver.durable)
                seen.append(driver.writer.recent_write_s())
        finally:
            driver.writer.close()
        assert seen == [0] * 9 + [1]
        clock.now += 31
        assert driver.writer.recent_write_s() == 0

    asyncio.run(run())
