"""Accounts for the memory and disk space of messages. None of this is replicated state.

A purged message counts until it is freed (`garbage.py`).
"""

from __future__ import annotations

from collections.abc import Iterable, Sequence

from ..messages import Row
from .files import Files
from .records import (
    MESSAGE_BYTES,
    RECORD_BYTES,
    ROW_BYTES,
    Record,
    SealedRow,
    header_overhead,
    size,
)
from .sealed import SealedBatch


class Totals:
    """The files of a partition, and its estimated memory in `bytes`. Of those, `resident` are rows
    that could be sealed, and `packed` are in packed containers."""

    def __init__(self) -> None:
        self.files = Files()
        self.bytes = self.resident = self.packed = 0

    def must_seal(self, resident_max: int) -> bool:
        """Packed records cannot leave the memory, so rows give up most of their part to them."""
        return self.resident > resident_max // 4 and self.resident + self.packed > resident_max


class Usage:
    """One queue's part of the `Totals`.

    `resident` is the memory of rows that could be sealed, and `fixed` all other memory. `sealed`
    estimates its part of the body files. `unsealed` lists the records whose rows are resident.
    """

    __slots__ = ("fixed", "resident", "sealed", "totals", "unsealed")

    def __init__(self, totals: Totals) -> None:
        self.totals = totals
        self.resident = self.fixed = self.sealed = 0
        self.unsealed: dict[int, None] = {}

    def add_fixed(self, total: int) -> None:
        self.fixed += total
        self.totals.bytes += total

    def add_packed(self, total: int, saved: int = 0) -> None:
        """Count fixed memory of a packed container, which replaces `saved` bytes of objects."""
        self.fixed += total - saved
        self.totals.bytes += total - saved
        self.totals.packed += total

    def add_rows(self, rows: Sequence[Row], total: int, sign: int = 1) -> None:
        """Count rows in memory, with `total` bytes of bodies and headers. `sign` -1 removes."""
        total += len(rows) * MESSAGE_BYTES
        for row in rows:
            if row.headers:
                total += header_overhead(row)
        total *= sign
        self.resident += total
        self.totals.resident += total
        self.totals.bytes += total

    def add_sealed(self, count: int, total: int) -> None:
        self.sealed += total + count * ROW_BYTES

    def drop_sealed(self, first: SealedRow | SealedBatch, count: int, total: int) -> None:
        """Give up consecutive rows of a block."""
        self.sealed -= total + count * ROW_BYTES
        self.totals.files.release(first.file, first.block, first.position, count, total)

    def add_record(self, record: Record) -> None:
        row = record.row
        if type(row) is SealedRow:
            self.add_fixed(RECORD_BYTES + MESSAGE_BYTES + len(row.group))
            self.add_sealed(1, row.size)
        else:
            self.add_fixed(RECORD_BYTES + len(row.group))
            self.add_rows((row,), size(row))
            self.unsealed[record.id] = None

    def add_resident_records(self, ids: Iterable[int], rows: Sequence[Row], total: int) -> None:
        """As `add_record` for the record of each row. They have `total` bytes, and no groups."""
        self.add_fixed(len(rows) * RECORD_BYTES)
        self.add_rows(rows, total)
        self.unsealed.update(dict.fromkeys(ids))

    def add_sealed_records(self, rows: Sequence[SealedRow]) -> int:
        """As `add_record` for the record of each row. Return the size of the bodies and headers."""
        groups = sum([len(row.group) for row in rows])
        total = sum([row.size for row in rows])
        self.add_fixed(len(rows) * (RECORD_BYTES + MESSAGE_BYTES) + groups)
        self.add_sealed(len(rows), total)
        return total

    def drop_records(self, records: Iterable[Record]) -> None:
        """Every ack comes here, so the totals change once, as does a run of a block's rows."""
        first: SealedRow | None = None
        count = total = fixed = resident = 0
        for record in records:
            row = record.row
            fixed += RECORD_BYTES + len(row.group)
            if type(row) is not SealedRow:
                resident += MESSAGE_BYTES + (
                    size(row) + header_overhead(row) if row.headers else len(row.body)
                )
                del self.unsealed[record.id]
                continue
            if first is None:
                first = row
            same_block = row.block == first.block and row.file == first.file
            if not same_block or row.position != first.position + count:
                self.drop_sealed(first, count, total)
                first, count, total = row, 0, 0
            count += 1
            total += row.size
            fixed += MESSAGE_BYTES
        if first is not None:
            self.drop_sealed(first, count, total)
        self.fixed -= fixed
        self.resident -= resident
        self.totals.resident -= resident
        self.totals.bytes -= fixed + resident

    def drop_record(self, record: Record) -> None:
        self.drop_records((record,))
