"""Body files: immutable files that a group's state refers to, but that its snapshots leave out.

A state machine creates a file while it applies an entry, so all replicas create the same bytes. A
file is its blocks, one after another. Their lengths and checksums are in the replicated state, so
a block from any source can be verified. See `bodies/store.py` for their life on a node.
"""

from __future__ import annotations

import struct
import zlib
from collections.abc import Callable, Iterable, Sequence
from typing import Protocol, TypeAlias

import msgspec

from ..records import GroupId, NodeId

UNLIMITED = 1 << 62
"""The bytes of a disk whose size is unknown."""

_ENTRY = struct.Struct("<II")

Blocks: TypeAlias = list[bytes | None]
"""Consecutive blocks of a file. None stands for a damaged one."""


class BodyFile(msgspec.Struct, array_like=True, frozen=True, gc=False):
    """`number` is that of the operation that created the file. For each block, `table` has the
    offset of its end and its CRC-32."""

    number: int
    table: bytes

    @property
    def count(self) -> int:
        """The number of blocks."""
        return len(self.table) // _ENTRY.size

    @property
    def size(self) -> int:
        return self.offset(self.count)

    def offset(self, block: int) -> int:
        return self._entry(block - 1)[0] if block else 0

    def stop(self, first: int, bytes_max: int) -> int:
        """The end of the longest run of blocks from `first` within `bytes_max`; at least one."""
        stop, limit = first + 1, self.offset(first) + bytes_max
        while stop < self.count and self.offset(stop + 1) <= limit:
            stop += 1
        return stop

    def is_intact(self, block: int, data: bytes) -> bool:
        end, checksum = self._entry(block)
        return len(data) == end - self.offset(block) and zlib.crc32(data) == checksum

    def split(self, first: int, stop: int, data: bytes) -> Blocks:
        """Cut and verify the bytes that were read from the start of block `first`."""
        base, blocks = self.offset(first), Blocks()
        for block in range(first, stop):
            piece = data[self.offset(block) - base : self.offset(block + 1) - base]
            blocks.append(piece if self.is_intact(block, piece) else None)
        return blocks

    def _entry(self, block: int) -> tuple[int, int]:
        end, checksum = _ENTRY.unpack_from(self.table, block * _ENTRY.size)
        return end, checksum


class Ledger:
    """The body files of one replica.

    `live` has every file that the state refers to, by number, and perhaps some that only unfreed
    garbage refers to. `created` holds new contents until the node takes them, after each entry.
    `shrunk` is set until the node has deleted the files that left `live`.
    """

    def __init__(self) -> None:
        self.live: dict[int, BodyFile] = {}
        self.bytes = 0
        self.shrunk = False
        self.created: list[tuple[BodyFile, bytes]] = []

    def create(self, number: int, blocks: Sequence[bytes]) -> BodyFile:
        table, end = bytearray(), 0
        for block in blocks:
            end += len(block)
            table += _ENTRY.pack(end, zlib.crc32(block))
        file = BodyFile(number, bytes(table))
        self.add(file)
        self.created.append((file, b"".join(blocks)))
        return file

    def add(self, file: BodyFile) -> None:
        self.live[file.number] = file
        self.bytes += file.size

    def remove(self, file: BodyFile) -> None:
        del self.live[file.number]
        self.bytes -= file.size
        self.shrunk = True

    def take_created(self) -> list[tuple[BodyFile, bytes]]:
        created, self.created = self.created, []
        return created


class FileName(msgspec.Struct, frozen=True, gc=False):
    """Identifies a file on a node's disk."""

    group: GroupId
    number: int
    size: int


class WriteFile(msgspec.Struct, frozen=True, gc=False):
    """Store a file durably, replacing any other copy. The result is False on a full disk."""

    name: FileName
    data: bytes


class ReadFile(msgspec.Struct, frozen=True, gc=False):
    """The result is the bytes that could be read, or None if there is no such file."""

    name: FileName
    offset: int
    length: int


class ReadRanges(msgspec.Struct, frozen=True, gc=False):
    """The result is a list with the bytes that could be read of each (offset, length)."""

    name: FileName
    ranges: Sequence[tuple[int, int]]


class RemoveFiles(msgspec.Struct, frozen=True, gc=False):
    names: Sequence[FileName]


FileTask: TypeAlias = WriteFile | ReadFile | ReadRanges | RemoveFiles

OnBlocks: TypeAlias = Callable[[Blocks | None], None]
"""Receives the blocks that were read, or None if this node lacks the file."""


class BodySource(Protocol):
    """A node's body files, as other plugins see them."""

    unwritten_bytes: int
    """Contents that wait in memory for the disk."""

    def read(self, group: GroupId, file: BodyFile, first: int, stop: int, done: OnBlocks) -> None:
        """Read and verify blocks; `done` is called later. What is missing or damaged gets
        repaired, so a later read may succeed."""
        ...

    def read_ranges(
        self,
        group: GroupId,
        file: BodyFile,
        ranges: Sequence[tuple[int, int]],
        done: Callable[[list[bytes]], None],
    ) -> None:
        """Read each (offset, length) from the disk. The caller must verify them."""
        ...

    def full_peers(self) -> list[str]:
        """The peers that have just reported a full disk."""
        ...

    def admit_compaction(self, size: int) -> bool:
        """Whether a file of this size may be rewritten through the log now."""
        ...

    def files(self, group: GroupId) -> list[BodyFile]:
        """The files that the group's applied state refers to."""
        ...

    def pin(self, group: GroupId, files: Iterable[BodyFile]) -> Callable[[], None]:
        """Keep these files on disk until the returned function is called."""
        ...


class Survey(msgspec.Struct, frozen=True, gc=False):
    """What all members together have of a file. Those `unheard` may have more."""

    blocks: Blocks
    unheard: tuple[NodeId, ...]


class RepairSource(Protocol):
    """The repair of a node's body files, as other plugins see it."""

    def is_wanted(self, group: GroupId, file: BodyFile) -> bool:
        """Whether this node knows that it cannot read the whole file."""
        ...

    def is_stuck(self, group: GroupId, file: BodyFile) -> bool:
        """Whether the file is wanted, and its repair has failed or lacks room."""
        ...

    def survey(self, group: GroupId, file: BodyFile, done: Callable[[Survey], None]) -> None:
        """Attempt a repair that asks every member, ahead of the others. `done` is called later."""
        ...


def lacking_blocks(blocks: Blocks) -> tuple[int, ...]:
    return tuple(number for number, block in enumerate(blocks) if block is None)


class BackupPiece(msgspec.Struct, array_like=True, frozen=True, gc=False):
    """A chunk of a backup's section `BODIES`. A file's pieces are consecutive and in order."""

    number: int
    size: int
    data: bytes
