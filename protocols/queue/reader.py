"""Reads the rows of sealed messages on a leader, with read-ahead and a cache of blocks."""

from __future__ import annotations

from collections import OrderedDict, deque
from collections.abc import Callable, Sequence
from functools import partial
from itertools import islice
from typing import TypeAlias

import msgspec

from ..body_files import Blocks, BodyFile, BodySource
from ..plugin import GroupId
from .files import Files, decode_block
from .messages import Row
from .records import Record, SealedRow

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


class Load(msgspec.Struct, gc=False, eq=False):
    """`blocks` lists, for each block still needed, the places in `rows` that it fills. `versions`
    has each file as it was when the load began."""

    versions: dict[int, BodyFile]
    rows: Rows
    blocks: dict[Address, list[tuple[int, SealedRow]]]
    done: Callable[[Rows | None], None]


class BodyReader:
    """Serves all partitions of a node. `wake` gives the plugin a turn."""

    def __init__(self, source: BodySource, cache_bytes: int, wake: Callable[[], object]) -> None:
        self._source = source
        self._cache_bytes = cache_bytes
        self._ahead_bytes = min(AHEAD_BYTES, cache_bytes // 4)
        self._wake = wake
        self.cached_bytes = 0
        self._used = False
        self._cache: OrderedDict[Address, bytes] = OrderedDict()
        self._decoded: tuple[Address, Rows] | None = None
        self._followed: dict[tuple[GroupId, int], int] = {}
        self._reading: dict[Address, None] = {}
        self._reads_ahead = 0
        self._active: list[Load] = []
        self._queued: deque[Load] = deque()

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
            self.cached_bytes, self._decoded = 0, None
        self._used = False

    def _fill_from_cache(self, load: Load, files: Files) -> None:
        for address, places in list(load.blocks.items()):
            if address in self._cache:
                self._cache.move_to_end(address)
                self._fill(load, address, self._cache[address])
            elif any(files.is_used(row.file, row.block, row.position) for _, row in places):
                load.versions[address[1]] = files.uses[address[1]].file
            else:
                del load.blocks[address]

    def _fill(self, load: Load, address: Address, block: bytes) -> None:
        if self._decoded is None or self._decoded[0] != address:
            self._decoded = address, decode_block(block) if block else []
        rows = self._decoded[1]
        for place, row in load.blocks.pop(address):
            if row.position < len(rows):
                load.rows[place] = rows[row.position]

    def _start_reads(self) -> None:
        while self._queued and len(self._active) < LOADS_MAX:
            self._active.append(self._queued.popleft())
        for load in self._active:
            for address in islice(load.blocks, READS_MAX):
                if address not in self._reading:
                    _, number, block = address
                    self._read(address, load.versions[number], block + 1)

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
            if use.masks[ahead] and key not in self._cache and key not in self._reading:
                self._reads_ahead += 1
                self._read(key, use.file, use.file.stop(ahead, self._ahead_bytes), ahead=True)
                return

    def _read(self, address: Address, file: BodyFile, stop: int, *, ahead: bool = False) -> None:
        group, number, first = address
        addresses = [(group, number, block) for block in range(first, stop)]
        self._reading.update(dict.fromkeys(addresses))
        self._source.read(group, file, first, stop, partial(self._on_read, addresses, ahead))

    def _on_read(self, addresses: list[Address], ahead: bool, blocks: Blocks | None) -> None:
        self._reads_ahead -= ahead
        failed: list[Load] = []
        for address, block in zip(addresses, blocks or [None] * len(addresses), strict=True):
            self._reading.pop(address, None)
            needing = [load for load in self._active if address in load.blocks]
            if block is None:
                failed += needing
                continue
            for load in needing:
                self._fill(load, address, block)
            self._remember(address, block)
        ended = [load for load in self._active if load in failed or not load.blocks]
        self._active = [load for load in self._active if load not in ended]
        self._start_reads()
        for load in ended:
            load.done(None if load.blocks else load.rows)
        self._wake()

    def _remember(self, address: Address, block: bytes) -> None:
        self.cached_bytes += len(block) - len(self._cache.pop(address, b""))
        self._cache[address] = block
        while self.cached_bytes > self._cache_bytes and len(self._cache) > 1:
            self.cached_bytes -= len(self._cache.popitem(last=False)[1])
