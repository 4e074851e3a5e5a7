"""The directory of body files, on disks that crash, fill up and have unreadable sectors."""

from __future__ import annotations

import errno
import random

import pytest

from coterie.bench.verification.simulation.disk import SimulatedDisk
from coterie.nodes.storage.bodies import PAGE_BYTES, BodyStore, file_name
from coterie.nodes.storage.disk import DiskFailed, DiskFull
from coterie.protocols.replica.body_files import FileName, Ledger, ReadFile, RemoveFiles, WriteFile

from support.memory_disk import FailingDisk, MemoryDisk

BLOCKS = [bytes([number + 1]) * PAGE_BYTES for number in range(4)]
DATA = b"".join(BLOCKS)
NAME = FileName(3, 17, len(DATA))


def test_a_file_is_written_read_and_removed() -> None:
    disk = MemoryDisk()
    for foreign in ("notes.txt", "03-17-5.bodies", "3-17-5"):
        disk.create(foreign, 0)
    store = BodyStore(disk)
    assert store.run(WriteFile(NAME, DATA)) is True
    assert BodyStore(disk).open() == [NAME]
    assert store.run(ReadFile(NAME, 5000, 9000)) == DATA[5000:14000]
    store.run(RemoveFiles([NAME, NAME]))
    assert store.run(ReadFile(NAME, 0, 1)) is None
    assert len(disk.names()) == 3


def test_a_crash_leaves_the_whole_file_or_nothing() -> None:
    outcomes = set()
    for seed in range(40):
        disk = SimulatedDisk(random.Random(seed), 1)
        BodyStore(disk).write(NAME, DATA)
        disk.crash()
        store = BodyStore(disk)
        found = store.open()
        assert disk.names() == list(map(file_name, found))
        outcomes.add(store.read(NAME, 0, len(DATA)))
    assert outcomes == {None, DATA}


@pytest.mark.parametrize("step", range(1, 5))
def test_a_write_that_found_no_space_can_be_repeated(step: int) -> None:
    disk = MemoryDisk()
    store = BodyStore(FailingDisk(disk, step, code=errno.ENOSPC, lasting=False))
    with pytest.raises(DiskFull):
        store.write(NAME, DATA)
    assert disk.names() == []
    store.write(NAME, DATA)
    assert store.read(NAME, 0, len(DATA)) == DATA


def test_a_failed_write_is_fatal() -> None:
    with pytest.raises(DiskFailed):
        BodyStore(FailingDisk(MemoryDisk(), 3)).write(NAME, DATA)


@pytest.mark.parametrize("short", [False, True])
def test_an_unreadable_sector_costs_only_its_block(short: bool) -> None:
    bad = PAGE_BYTES + 512

    class Worn(MemoryDisk):
        def read_at(self, name: str, offset: int, size: int) -> bytes:
            if not offset <= bad < offset + size:
                return super().read_at(name, offset, size)
            if short and offset < bad:
                return super().read_at(name, offset, bad - offset)
            raise OSError(errno.EIO, "Input/output error")

    store = BodyStore(Worn())
    store.write(NAME, DATA)
    blocks = Ledger().create(17, BLOCKS).split(0, 4, store.read(NAME, 0, len(DATA)) or b"")
    assert blocks == [BLOCKS[0], None, *BLOCKS[2:]]


def test_a_truncated_file_keeps_its_first_blocks() -> None:
    store = BodyStore(MemoryDisk())
    store.write(NAME, DATA[:5000])
    assert store.read(NAME, 0, len(DATA)) == DATA[:5000]
