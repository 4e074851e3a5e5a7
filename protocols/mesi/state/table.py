"""The rows of one cache in one partition, and the memory that they take."""

from __future__ import annotations

from collections import OrderedDict

import msgspec

from ...common.sorted_keys import SortedKeys
from .candidates import Candidates
from .deadlines import Deadlines

ROW_BYTES, QUEUE_BYTES, DEADLINE_BYTES = 200, 100, 20
"""Overhead of a row, of its place in an eviction queue and of its place in `Deadlines`. They decide
what replicas refuse and evict, so a change needs a new cluster version."""

OLD_DEADLINE_BYTES = 350
"""What replicas charge for a deadline when they evict, before `rules.SMALL_DEADLINES`."""

STEP = 1_000


class Row(msgspec.Struct, array_like=True, frozen=True, gc=False):
    """A value. `deadline_us` is 0 for no expiry."""

    version: int
    value: bytes
    deadline_us: int = 0


unpack = msgspec.msgpack.Decoder(Row).decode
_encode = msgspec.msgpack.Encoder().encode

SHARED_BYTES = 16 << 10
"""Rows above this size are read with `unpack_shared`."""


class _LastUnpacked:
    """Unpacking copies the value. Consecutive reads of one large row share the copy, because all
    that waited for a write are served in one turn."""

    def __init__(self) -> None:
        self._last = (b"", Row(0, b""))

    def unpack(self, packed: bytes) -> Row:
        last = self._last
        if last[0] is not packed:
            last = self._last = (packed, unpack(packed))
        return last[1]


unpack_shared = _LastUnpacked().unpack


def pack(row: Row) -> bytes:
    return bytes(memoryview(_encode(row)))  # The copy drops the encoder's spare capacity.


class Table(msgspec.Struct):
    """`rows` are packed, which saves two objects each. If the table evicts, they are an
    `OrderedDict` with the next victim first. `bytes` counts keys and values; `memory` adds
    overhead. `prefix` is that of the cache's name."""

    rows: dict[str, bytes]
    order: SortedKeys[str]
    row_bytes: int
    prefix: str
    deadlines: Deadlines = msgspec.field(default_factory=Deadlines)
    bytes: int = 0
    memory: int = 0
    candidates: Candidates | None = None

    @classmethod
    def empty(cls, prefix: str, evicts: bool) -> Table:
        if evicts:
            return cls(OrderedDict(), SortedKeys(), ROW_BYTES + QUEUE_BYTES, prefix)
        return cls({}, SortedKeys(), ROW_BYTES, prefix)

    def stop_evicting(self) -> int:
        """Drop the eviction queue, and return the memory that this frees."""
        freed = (self.row_bytes - ROW_BYTES) * len(self.rows)
        self.rows, self.row_bytes = dict(self.rows), ROW_BYTES
        self.memory -= freed
        self.candidates = None
        return freed

    def free_step(self) -> bool:
        """Free part of a table that is no longer used. Return whether more remains."""
        for _ in range(min(STEP, len(self.rows))):
            key, _ = self.rows.popitem()
            if self.candidates is not None:
                self.candidates.remove(key)
        del self.deadlines.chunks[-4:]
        return self.order.clear_step() or bool(self.rows or self.deadlines.chunks)

    def mark_used(self, key: str) -> None:
        if type(self.rows) is OrderedDict:
            self.rows.move_to_end(key)
            if self.candidates is not None:
                self.candidates.remove(key)

    def mark_oldest(self, key: str) -> None:
        if type(self.rows) is OrderedDict:
            self.rows.move_to_end(key, last=False)


def memory_needed(key: str, value: bytes) -> int:
    """The most that a row can be charged, in any cluster version."""
    return len(key.encode()) + len(value) + ROW_BYTES + QUEUE_BYTES + OLD_DEADLINE_BYTES
