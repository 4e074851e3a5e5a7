"""Reads the rows of sealed messages on a leader, with read-ahead and a cache of blocks.

A block is read whole only once. Groups and priorities come back to it many times, so once it has
left the cache, only the rows that are needed are read.
"""

from __future__ import annotations

import zlib
from collections import OrderedDict, deque
from collections.abc import Callable, Sequence
from functools import partial
from itertools import islice
from typing import TypeAlias

import msgspec
from msgspec.structs import replace

from ...allowances import Allowance
from ...plugin import GroupId
from ...replica.body_files import Blocks, BodySource
from ..messages import Row
from ..state.files import Files, FileUse, RowIndex
from ..state.records import Record, SealedRow

LOADS_MAX, READS_MAX = 4, 16
"""Loads that read at the same time, and the blocks that each may wait for. Others queue."""

AHEAD_BYTES = 1 << 20
"""How far a sequential reader is read ahead, unless the cache is small."""

FOLLOWED_MAX = 256
"""Files in which the last position is remembered."""

Rows: TypeAlias = list[Row | None]
"""The whole row of each record. None if the message is gone, or its body was lost."""

Address: TypeAlias = tuple[GroupId, int, int]
"""Group, file and block."""

Span: TypeAlias = tuple[int, int, int, int]
"""A row's place in its load, its checksum, and its start and end in its block."""

_decode_row = msgspec.msgpack.Decoder(Row | None).decode


class Load(msgspec.Struct, gc=False, eq=False):
    """`blocks` lists, for each block still needed, the places in `rows` that it fills. `versions`
    has each file as it was when the load began. `reads_rows` is set while rows are being read."""

    versions: dict[int, FileUse]
    rows: Rows
    blocks: dict[Address, list[tuple[int, SealedRow]]]
    done: Callable[[Rows | None], None]
    reads_rows: bool = False


class BodyReader:
    """Serves all partitions of a node. `wake` gives the plugin a turn.

    The cache holds at most `cache_bytes`, and stays within `allowance`.
    """

    def __init__(
        self, source: BodySource, cache_bytes: int, allowance: Allowance, wake: Callable[[], object]
    ) -> None:
        self._source = source
        self._cache_bytes = cache_bytes
        self._allowance = allowance
        self._ahead_bytes = min(AHEAD_BYTES, cache_bytes // 4)
        self._wake = wake
        self.cached_bytes = 0
        self._used = False
        self._cache: OrderedDict[Address, tuple[bytes, RowIndex]] = OrderedDict()
        self._followed: dict[tuple[GroupId, int], int] = {}
        self._reading: dict[Address, None] = {}
        self._reads_ahead = 0
        self._active: list[Load] = []
        self._queued: deque[Load] = deque()
        allowance.count(lambda: self.cached_bytes)

    def rows(
        self,
        group: GroupId,
        files: Files,
        records: Sequence[Record],
        done: Callable[[Rows | None], None],
    ) -> Rows | None:
        """Return the rows if they are in memory. Otherwise `done` gets them later, or None if a
        block could not be read: try again after a while."""
        load = Load({}, [], {}, done)
        self._used = True
        for place, record in enumerate(records):
            row = record.row
            if type(row) is SealedRow:
                load.rows.append(None)
                load.blocks.setdefault((group, row.file, row.block), []).append((place, row))
            else:
                load.rows.append(row)
        needed = list(load.blocks)
        self._fill_from_cache(load, files)
        if load.blocks:
            self._queued.append(load)
            self._start_reads()
        for address in needed:
            self._follow(files, address)
        return None if load.blocks else load.rows

    def clear_if_unused(self) -> None:
        """Empty the cache unless it was used since the last call."""
        if not self._used:
            self._cache.clear()
            self._followed.clear()
            self.cached_bytes = 0
        self._used = False

    def _fill_from_cache(self, load: Load, files: Files) -> None:
        for address, places in list(load.blocks.items()):
            if address in self._cache:
                self._cache.move_to_end(address)
                _fill(load, address, *self._cache[address])
            elif any(files.is_used(row.file, row.block, row.position) for _, row in places):
                load.versions[address[1]] = replace(files.uses[address[1]])
            else:
                del load.blocks[address]

    def _start_reads(self) -> None:
        while self._queued and len(self._active) < LOADS_MAX:
            self._active.append(self._queued.popleft())
        for load in self._active:
            for address in islice(load.blocks, READS_MAX):
                group, number, block = address
                use = load.versions[number]
                if block not in use.indexes:
                    if address not in self._reading:
                        self._read(address, use, block + 1)
                elif not load.reads_rows:
                    self._read_rows(load, group, number)

    def _read_rows(self, load: Load, group: GroupId, number: int) -> None:
        """Read what a load needs of the indexed blocks of one file."""
        use = load.versions[number]
        spans = {
            address: _spans(load, address, use.indexes[address[2]])
            for address in load.blocks
            if address[1] == number and address[2] in use.indexes
        }
        ranges: list[tuple[int, int]] = []
        for address, rows in spans.items():
            base = use.file.offset(address[2])
            for _, _, start, stop in rows:
                offset = base + start
                if ranges and sum(ranges[-1]) == offset:
                    offset = ranges.pop()[0]
                ranges.append((offset, base + stop - offset))
        load.reads_rows = True
        self._source.read_ranges(group, use.file, ranges, partial(self._on_rows, load, spans))

    def _on_rows(self, load: Load, spans: dict[Address, list[Span]], pieces: list[bytes]) -> None:
        load.reads_rows = False
        data = b"".join(pieces)
        offset = 0
        for address, rows in spans.items():
            intact = True
            for place, checksum, start, stop in rows:
                encoded = data[offset : offset + stop - start]
                offset += stop - start
                if len(encoded) == stop - start and zlib.crc32(encoded) == checksum:
                    load.rows[place] = _decode_row(encoded)
                else:
                    intact = False
            if intact:
                load.blocks.pop(address, None)
            else:  # A read of the whole block starts its repair.
                load.versions[address[1]].indexes.pop(address[2], None)
        self._end_loads([])

    def _follow(self, files: Files, address: Address) -> None:
        """Read ahead if this block follows the one that was used last."""
        group, number, block = address
        previous = self._followed.pop((group, number), -1)
        self._followed[group, number] = block
        if len(self._followed) > FOLLOWED_MAX:
            del self._followed[next(iter(self._followed))]
        use = files.uses.get(number)
        if use is None or block != previous + 1 or self._reads_ahead >= LOADS_MAX:
            return
        for ahead in range(block + 1, use.file.stop(block, self._ahead_bytes // 2)):
            key = (group, number, ahead)
            if self._is_unread(use, key):
                stop = use.file.stop(ahead, self._ahead_bytes)
                for later in range(ahead + 1, stop):
                    if not self._is_unread(use, (group, number, later)):
                        stop = later
                        break
                self._reads_ahead += 1
                self._read(key, replace(use), stop, ahead=True)
                return

    def _is_unread(self, use: FileUse, address: Address) -> bool:
        block = address[2]
        return bool(use.masks[block]) and block not in use.indexes and address not in self._reading

    def _read(self, address: Address, use: FileUse, stop: int, *, ahead: bool = False) -> None:
        group, number, first = address
        addresses = [(group, number, block) for block in range(first, stop)]
        self._reading.update(dict.fromkeys(addresses))
        done = partial(self._on_read, use, addresses, ahead)
        self._source.read(group, use.file, first, stop, done)

    def _on_read(
        self, use: FileUse, addresses: list[Address], ahead: bool, blocks: Blocks | None
    ) -> None:
        self._reads_ahead -= ahead
        failed: list[Load] = []
        for address, block in zip(addresses, blocks or [None] * len(addresses), strict=True):
            self._reading.pop(address, None)
            needing = [load for load in self._active if address in load.blocks]
            if block is None:
                failed += needing
                continue
            index = use.indexes[address[2]] = RowIndex(block)
            for load in needing:
                _fill(load, address, block, index)
            self._remember(address, block, index)
        self._end_loads(failed)

    def _end_loads(self, failed: list[Load]) -> None:
        ended = [load for load in self._active if load in failed or not load.blocks]
        self._active = [load for load in self._active if load not in ended]
        self._start_reads()
        for load in ended:
            load.done(None if load.blocks else load.rows)
        self._wake()

    def _remember(self, address: Address, block: bytes, index: RowIndex) -> None:
        if address not in self._cache:
            self.cached_bytes += len(block)
            self._cache[address] = block, index
        limit = min(self._cache_bytes, self._allowance.limit)
        while self.cached_bytes > limit and len(self._cache) > 1:
            _, (evicted, _) = self._cache.popitem(last=False)
            self.cached_bytes -= len(evicted)


def _spans(load: Load, address: Address, index: RowIndex) -> list[Span]:
    """The rows that a load needs of a block, except those that compaction has cut off."""
    offsets = index.offsets
    count = len(index.checksums)
    return [
        (place, index.checksums[row.position], offsets[row.position], offsets[row.position + 1])
        for place, row in load.blocks[address]
        if row.position < count
    ]


def _fill(load: Load, address: Address, block: bytes, index: RowIndex) -> None:
    for place, _, start, stop in _spans(load, address, index):
        load.rows[place] = _decode_row(block[start:stop])
    del load.blocks[address]
