"""The last free space of a disk goes to the log."""

import os
import random
from types import SimpleNamespace

import pytest

from coterie.bench.verification.simulation.disk import SimulatedDisk
from coterie.nodes.storage.bodies import BodyStore
from coterie.nodes.storage.disk import DiskFull, FileDisk
from coterie.nodes.storage.log import Log
from coterie.nodes.storage.snapshots import SnapshotStore
from coterie.protocols.records import COMMANDS, Entry, EntryRecord, StateRecord
from coterie.protocols.replica.body_files import FileName

KIB = 1024


@pytest.fixture
def disk():
    return SimulatedDisk(random.Random(1), 1)


def test_body_files_and_snapshots_leave_room_for_the_log(disk):
    disk.room = 4 * KIB
    with pytest.raises(DiskFull):
        BodyStore(disk).write(FileName(1, 1, KIB), bytes(KIB))
    snapshots = SnapshotStore(disk)
    snapshots.begin("new")
    with pytest.raises(OSError, match="No space"):
        snapshots.append("new", bytes(KIB), sync=False)
    assert disk.room == 4 * KIB


def test_root_has_no_room_in_the_blocks_that_ext4_keeps(tmp_path, monkeypatch):
    disk = FileDisk(tmp_path, reserve_bytes=0, hold=False)
    stats = SimpleNamespace(f_frsize=4 * KIB, f_blocks=1 << 20, f_bfree=4096 + 1, f_bavail=0)
    monkeypatch.setattr(os, "geteuid", lambda: 0)
    monkeypatch.setattr(os, "statvfs", lambda path: stats)
    assert disk.has_room(4 * KIB) and not disk.has_room(8 * KIB)


def test_the_log_uses_room_that_is_less_than_a_segment(disk):
    def opened():
        log = Log(disk, node="a", incarnation=1, first_segment_bytes=64 * KIB)
        return log, log.open()

    log, _ = opened()
    disk.room = 32 * KIB
    entries = [Entry(index, 1, 0, COMMANDS, bytes(8 * KIB)) for index in range(1, 10)]
    log.write(log.encode([StateRecord(1, 1, "", 0)]))
    for entry in entries:
        log.write(log.encode([EntryRecord(1, entry)]))
    log.close()
    assert list(opened()[1][1].entries) == entries
