"""On a faulty disk, acknowledged writes survive or their loss is reported."""

from __future__ import annotations

import copy
import random

import pytest

from coterie.bench.verification.simulation.disk import Fate, SimulatedDisk
from coterie.nodes.storage.disk import DiskFailed
from coterie.nodes.storage.log import Log
from coterie.nodes.storage.wal import CorruptLog
from coterie.protocols.records import Entry, EntryRecord, GroupState, Record, StateRecord

SEEDS = range(60)


def entry(index: int, size: int = 60) -> Record:
    return EntryRecord(1, Entry(index, 1, index, 1, bytes([index % 251]) * size))


def make(disk: SimulatedDisk) -> Log:
    return Log(disk, node="n", incarnation=1, segment_bytes=4096, first_segment_bytes=2048)


class Written:
    """A log with some batches; `found` is what opening it must give."""

    def __init__(self, seed: int, batches: int = 12) -> None:
        self.random = random.Random(seed)
        self.disk = SimulatedDisk(random.Random(seed), 1)
        self.index = 0
        self.open()
        self.log.write(self.log.encode([StateRecord(1, 1, "n", 0)]))
        for _ in range(batches):
            self.write()

    def open(self) -> dict[int, GroupState]:
        self.log = make(self.disk)
        try:
            return self.log.open()
        finally:
            self.disk.settle()

    def write(self) -> None:
        size = self.random.choice((10, 300, 700))
        self.log.write(self.log.encode([entry(self.index + 1, size)]))
        self.disk.settle()
        self.index += 1
        if self.log.wants_segment and self.random.random() < 0.5:
            self.log.prepare()
            self.disk.settle()

    def indexes(self) -> list[int]:
        found = self.open()
        return [entry.index for entry in found[1].entries] if 1 in found else []


@pytest.mark.parametrize("seed", SEEDS)
def test_what_a_failed_sync_left_is_not_believed_after_a_restart(seed: int) -> None:
    """(`write_error,crash,kill` in the simulator, seed 5) The page cache calls clean what the disk
    does not have (fsyncgate): a process that starts again read it, counted on it and lost it."""
    log = Written(seed)
    for _ in range(3):
        log.disk.fail("sync")
        with pytest.raises(DiskFailed):
            for _ in range(20):
                log.write()
        log.disk.settle()
        confirmed = log.index
        found = log.indexes()
        assert found in (list(range(1, confirmed + 1)), list(range(1, confirmed + 2)))
        log.index = len(found)
        log.disk.crash()
        assert log.indexes() == found
        log.write()


@pytest.mark.slow
@pytest.mark.parametrize("seed", SEEDS)
def test_a_file_cut_short_or_gone_is_missed(seed: int) -> None:
    log = Written(seed)
    whole = log.indexes()
    kept = copy.deepcopy(log.disk)
    missed = 0
    for _ in range(20):
        log.disk = copy.deepcopy(kept)
        log.disk._random = log.random
        if log.random.random() < 0.5:
            log.disk.truncate()
        else:
            log.disk.lose_file()
        try:
            found = log.indexes()
        except CorruptLog:
            missed += 1
        else:
            assert found == whole or log.log.fresh
    assert missed


@pytest.mark.parametrize("seed", SEEDS)
@pytest.mark.parametrize("fate", ["lost", "misdirected"])
def test_a_write_that_was_lost_is_missed_once_another_was_stored(seed: int, fate: Fate) -> None:
    log = Written(seed)
    log.disk.lie(fate)
    log.write()
    log.write()
    log.write()
    log.disk.crash()
    try:
        found = log.indexes()
    except CorruptLog:
        assert log.disk.damaged
    else:
        assert found == list(range(1, log.index + 1)), "later writes of the sector stored it too"


@pytest.mark.parametrize("fate", ["lost", "misdirected"])
def test_a_disk_that_lies_is_suspect_from_the_beginning(fate: Fate) -> None:
    """While a slow disk had the call it was taken for whole, and another node's was damaged too."""
    log = Written(1)
    assert not log.disk.suspect
    log.disk.lie(fate)
    assert log.disk.suspect
    log.log.write(log.log.encode([entry(log.index + 1)]))
    assert log.disk.suspect
    log.disk.settle()
    assert log.disk.suspect


def test_a_failed_sync_is_not_retried() -> None:
    """The second sync would succeed, although the kernel has dropped the pages."""
    log = Written(0, batches=0)
    log.disk.fail("sync")
    with pytest.raises(DiskFailed):
        log.log.write(log.log.encode([entry(1)]))


def test_the_loss_of_the_newest_segment_is_noticed() -> None:
    disk = SimulatedDisk(random.Random(0), 1)
    log = make(disk)
    log.open()
    log.write(log.encode([StateRecord(1, 1, "n", 0)]))
    for index in range(1, 9):
        log.write(log.encode([entry(index, 700)]))
    disk.settle()
    assert len(disk.names()) > 1
    disk.remove(max(disk.names()))
    with pytest.raises(CorruptLog):
        make(disk).open()
