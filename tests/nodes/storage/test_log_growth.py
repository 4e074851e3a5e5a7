"""The log grows with the snapshots, while the disk has room and a restart stays quick."""

from unittest.mock import Mock

import pytest

from coterie.nodes.storage import wal
from coterie.nodes.storage.disk import MIB
from coterie.nodes.storage.log import GROWTH, RECORD_BYTES, SEGMENTS_MAX, Log
from coterie.nodes.storage.room import Budget, Usage
from coterie.nodes.storage.space import SpaceMonitor
from coterie.protocols.records import Entry, EntryRecord, Snapshot, SnapshotRecord

from support.memory_disk import MemoryDisk

SEGMENT, STORED = 16 << 10, MIB


class Writer:
    def __init__(self):
        self.disk, self.index = MemoryDisk(), 1
        self.open()
        self.save()

    def open(self):
        self.log = Log(self.disk, node="n", incarnation=7, segment_bytes=SEGMENT)
        return self.log.open()

    def write(self, record):
        self.log.write(self.log.encode([record]))
        if self.log.release():
            self.log.remove_released()

    def save(self):
        self.write(SnapshotRecord(1, Snapshot(self.index, 1, STORED, b"d" * 16)))

    def append(self, count, size=5_000):
        """Stop early when the log asks for a snapshot. Return the number of entries."""
        first = self.index
        while self.index < first + count and not self.log.pinning():
            self.index += 1
            self.write(EntryRecord(1, Entry(self.index, 1, 0, 1, bytes(size))))
        return self.index - first


def test_snapshots_are_due_when_the_log_has_outgrown_them():
    writer = Writer()
    writer.append(1_000)
    assert writer.log.stored_bytes == GROWTH * STORED + SEGMENT
    assert not writer.log.oversized
    writer.save()
    assert writer.log.stored_bytes == SEGMENTS_MAX * SEGMENT


def test_small_records_count_by_their_number_also_after_a_restart():
    writer, most = Writer(), GROWTH * STORED / RECORD_BYTES
    for _ in range(2):
        count = writer.append(500, size=400)
        writer.open()
        assert 0.8 * most < count + writer.append(5_000, size=400) <= most
        writer.save()


def test_a_log_that_is_short_of_room_or_shrinking_does_not_wait():
    writer = Writer()
    assert writer.append(100) == 100
    writer.log.short_of_room = True
    assert writer.log.pinning() == [1]
    writer.log.short_of_room = False
    writer.log.shrink()
    assert writer.log.pinning() == [1]


def test_the_log_gives_its_room_back_before_the_disk_is_short():
    writer = Writer()
    writer.append(100)
    callbacks = dict.fromkeys(["execute", "call_later", "on_change", "on_failed"], Mock())
    monitor = SpaceMonitor(Mock(), writer.log, Mock(), **callbacks)
    for free, pinning in [(5 * STORED, []), (4 * STORED, [1])]:
        usage = Usage(100 * MIB, free, 0, writer.log.stored_bytes, 2 * STORED, reserve=1)
        room = monitor.on_measured(Budget(6 * SEGMENT, STORED, 0), usage, body_bytes=0)
        assert writer.log.pinning() == pinning and room.limit > STORED


@pytest.mark.parametrize("place", range(len(wal.MARK)))
def test_every_mark_of_a_large_batch_is_checked(place):
    writer = Writer()
    writer.append(2, size=100_000)
    assert [entry.payload for entry in writer.open()[1].entries] == [bytes(100_000)] * 2
    writer.disk.write("0002.wal", 20 * (place + 1) * wal.SECTOR + place, b"x")
    with pytest.raises(wal.CorruptLog, match="mark"):
        writer.open()
