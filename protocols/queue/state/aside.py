"""The ready messages of one queue that leases have passed over, because their block is unreadable.

This is replicated state. A batch leaves `Fresh` whole, so a missing backlog
takes no more memory than an intact one. A record stays in `waiting` and loses only its rank, so
its ttl runs on and the rest of its group stays behind it.
"""

from __future__ import annotations

from collections.abc import Iterator

import msgspec

from ...common.sorted_keys import SortedKeys
from .records import Record, SealedRow
from .sealed import SealedBatch


class AsideBlock(msgspec.Struct, gc=False):
    """The messages of one block: (priority, batch) pairs, and the ids of records."""

    batches: list[tuple[int, SealedBatch]] = []
    ids: dict[int, None] = {}


class Aside:
    """`files` is indexed by file and block. Of the `count` messages, `fresh_count` are in
    batches. `put_times` has the `at_us` of each batch."""

    __slots__ = ("count", "files", "fresh_count", "put_times")

    def __init__(self) -> None:
        self.files: dict[int, dict[int, AsideBlock]] = {}
        self.count = self.fresh_count = 0
        self.put_times: SortedKeys[int] = SortedKeys()

    def add_batch(self, priority: int, batch: SealedBatch) -> None:
        self._block(batch).batches.append((priority, batch))
        self.fresh_count += batch.count
        self.count += batch.count
        self.put_times.add(batch.at_us)

    def add_record(self, record: Record) -> None:
        assert type(record.row) is SealedRow
        self._block(record.row).ids[record.id] = None
        self.count += 1

    def discard_record(self, record: Record) -> bool:
        """Return whether it was here."""
        row = record.row
        if type(row) is not SealedRow:
            return False
        block = self.files.get(row.file, {}).get(row.block)
        if block is None or record.id not in block.ids:
            return False
        del block.ids[record.id]
        self.count -= 1
        if not block.ids and not block.batches:
            self.take(row.file, row.block)
        return True

    def find(self, message: int) -> Record | None:
        """Return a message of a batch as a record, and leave it here."""
        nearest: dict[int, SealedBatch] = {}
        for priority, batch in self.batches():
            if nearest.get(priority, batch).first <= batch.first <= message:
                nearest[priority] = batch
        found = (batch.around(priority, message) for priority, batch in nearest.items())
        return next((record for record, _ in filter(None, found)), None)

    def take(self, file: int, block: int) -> AsideBlock:
        taken = self.files[file].pop(block)
        if not self.files[file]:
            del self.files[file]
        self.count -= len(taken.ids)
        for _, batch in taken.batches:
            self.fresh_count -= batch.count
            self.count -= batch.count
            self.put_times.remove(batch.at_us)
        return taken

    def blocks(self) -> Iterator[AsideBlock]:
        for blocks in self.files.values():
            yield from blocks.values()

    def batches(self) -> Iterator[tuple[int, SealedBatch]]:
        for block in self.blocks():
            yield from block.batches

    def _block(self, address: SealedRow | SealedBatch) -> AsideBlock:
        return self.files.setdefault(address.file, {}).setdefault(address.block, AsideBlock())
