"""The body files of a partition: what goes into one, and how much of each is still in use.

A block is a MessagePack list of rows. A body's address is (file, block, position), where `file` is
the operation number of its `Seal`. Compaction keeps addresses: it puts nil in place of a row that
is gone, and empties a block without any.

Only the files that messages refer to, and their `peak`, are replicated state. The other counts may
lag behind a purge, so no operation's outcome may depend on them.
"""

from __future__ import annotations

import zlib
from array import array
from collections.abc import Iterable, Sequence
from itertools import accumulate, groupby
from operator import attrgetter, itemgetter

import msgspec

from ...replica.body_files import BodyFile, Ledger
from ..messages import Row
from .records import ROW_BYTES, SealedRow, size
from .sealed import SealedBatch

BLOCK_ROWS = 256

WORK_MAX = 16_000
"""Bounds the time that a `Seal` takes. A row counts 1, and a batch or record `OBJECT_WORK`."""

OBJECT_WORK = 4

SPARSE_DIVISOR = 16
"""A file is sparse once this part of it is dead."""

decode_block = msgspec.msgpack.Decoder(list[Row | None]).decode
_encode = msgspec.msgpack.Encoder().encode
_split = msgspec.msgpack.Decoder(list[msgspec.Raw]).decode


class RowIndex:
    """The place and checksum of each row of a verified block, so that one can be read alone."""

    __slots__ = ("checksums", "offsets")

    def __init__(self, block: bytes) -> None:
        rows = _split(block) if block else []
        sizes = list(map(len, rows))
        self.offsets = array("I", accumulate(sizes, initial=len(block) - sum(sizes)))
        self.checksums = array("I", map(zlib.crc32, rows))


class FileUse(msgspec.Struct, gc=False):
    """`masks[block]` has a bit for each position in use, and `bytes` estimates their size. `peak`
    is that size when the file was written. `indexes` has the blocks in use that this node has read.
    A queue's rows are consecutive, and `starts` has the block and position of its first.
    """

    file: BodyFile
    masks: list[int]
    bytes: int
    peak: int
    starts: dict[str, tuple[int, int]] = {}
    indexes: dict[int, RowIndex] = {}

    @property
    def is_sparse(self) -> bool:
        return SPARSE_DIVISOR * (self.peak - self.bytes) >= self.peak

    def count_by_queue(self, blocks: Iterable[int]) -> dict[str, int]:
        """How many rows of these blocks each queue uses."""
        used = sum(self.masks[block] << block * BLOCK_ROWS for block in blocks)
        counts = {}
        for name, (block, position) in sorted(self.starts.items(), key=itemgetter(1), reverse=True):
            start = block * BLOCK_ROWS + position
            if count := (used >> start).bit_count():
                counts[name] = count
                used &= mask(0, start)
        return counts


class Files:
    """`sparse` lists the files that may be worth compacting."""

    def __init__(self) -> None:
        self.ledger = Ledger()
        self.uses: dict[int, FileUse] = {}
        self.sparse: dict[int, None] = {}

    def add(self, number: int, masks: list[int], total: int, blocks: Sequence[bytes]) -> None:
        """Create a file, of which `total` bytes are in use."""
        self.uses[number] = FileUse(self.ledger.create(number, blocks), masks, total, total)

    def replace(self, number: int, new_number: int, blocks: Sequence[bytes], peak: int) -> None:
        use = self.uses.get(number)
        if use is not None:
            self.ledger.remove(use.file)
            use.file, use.peak = self.ledger.create(new_number, blocks), peak or use.peak
            use.indexes = {}
            if not use.is_sparse:  # more may have left since the leader read the file
                self.sparse.pop(number, None)

    def release(self, number: int, block: int, position: int, count: int, total: int) -> None:
        """Give up `count` consecutive rows, with `total` bytes of bodies and headers."""
        use = self.uses[number]
        use.masks[block] ^= mask(position, count)
        if not use.masks[block]:
            use.indexes.pop(block, None)
        use.bytes -= total + count * ROW_BYTES
        if not use.bytes:
            self.ledger.remove(self.uses.pop(number).file)
            self.sparse.pop(number, None)
        elif number not in self.sparse and use.is_sparse:
            self.sparse[number] = None

    def is_used(self, number: int, block: int, position: int) -> bool:
        use = self.uses.get(number)
        return use is not None and bool(use.masks[block] >> position & 1)

    # --- restoring a snapshot ---

    def restore(self, number: int, file: BodyFile, peak: int) -> None:
        self.ledger.add(file)
        self.uses[number] = FileUse(file, [0] * file.count, 0, peak)

    def claim(self, queue: str, first: SealedRow | SealedBatch, count: int, total: int) -> None:
        use, start = self.uses[first.file], (first.block, first.position)
        if start < use.starts.setdefault(queue, start):
            use.starts[queue] = start
        use.masks[first.block] |= mask(first.position, count)
        use.bytes += total + count * ROW_BYTES

    def claim_rows(self, queue: str, rows: Iterable[SealedRow]) -> None:
        """As `claim` for each row, but a block at a time."""
        for (file, block), neighbours in groupby(rows, attrgetter("file", "block")):
            used = total = 0
            for row in neighbours:
                used |= 1 << row.position
                total += row.size + ROW_BYTES
            use = self.uses[file]
            lowest_bit = used & -used
            start = (block, lowest_bit.bit_length() - 1)
            if start < use.starts.setdefault(queue, start):
                use.starts[queue] = start
            use.masks[block] |= used
            use.bytes += total

    def restored(self) -> None:
        self.sparse = {number: None for number, use in self.uses.items() if use.is_sparse}


class FileBuilder:
    """Collects the rows of one `Seal`. The next row goes to `position` in `block`."""

    def __init__(self, number: int, block_bytes: int, file_bytes: int) -> None:
        self.number = number
        self._block_bytes = block_bytes
        self._bytes_left = file_bytes
        self._work_left = WORK_MAX
        self._blocks: list[bytes] = []
        self._masks: list[int] = []
        self._rows: list[Row] = []
        self._used = self._total = 0
        self._queues: dict[tuple[int, int], str] = {}

    @property
    def block(self) -> int:
        return len(self._blocks)

    @property
    def position(self) -> int:
        return len(self._rows)

    @property
    def full(self) -> bool:
        return self._bytes_left <= 0 or self._work_left <= 0

    @property
    def room(self) -> tuple[int, int]:
        """The rows and bytes that the current block still takes. Both are positive."""
        return BLOCK_ROWS - len(self._rows), self._block_bytes - self._used

    def begin_queue(self, name: str) -> None:
        """The next rows are this queue's. It replaces a queue that added none."""
        self._queues[self.block, self.position] = name

    def add(self, rows: Sequence[Row], total: int) -> None:
        """Append rows to the current block, and end it if it is full."""
        self._rows += rows
        self._used += total + len(rows) * ROW_BYTES
        self._work_left -= len(rows) + OBJECT_WORK
        if len(self._rows) >= BLOCK_ROWS or self._used >= self._block_bytes:
            self._end_block()

    def seal(self, row: Row) -> SealedRow:
        """Append the row of a record, and return what the record keeps in its place."""
        total = size(row)
        sealed = SealedRow(
            b"", 0, row.ttl_us, row.priority, group=row.group, file=self.number,
            block=len(self._blocks), position=len(self._rows), size=total,
        )  # fmt: skip
        self.add((row,), total)
        return sealed

    def finish(self, files: Files) -> None:
        if self._rows:
            self._end_block()
        if self._blocks:
            files.add(self.number, self._masks, self._total, self._blocks)
            files.uses[self.number].starts = {name: at for at, name in self._queues.items()}

    def _end_block(self) -> None:
        self._blocks.append(_encode(self._rows))
        self._masks.append(mask(0, len(self._rows)))
        self._bytes_left -= len(self._blocks[-1])
        self._total += self._used
        self._rows, self._used = [], 0


def mask(position: int, count: int) -> int:
    return ((1 << count) - 1) << position


def compact_block(block: bytes, used: int) -> bytes:
    """Keep only the rows whose bit is set in `used`."""
    if not used or not block:
        return b""
    rows = _split(block)[: used.bit_length()]
    return _encode([row if used >> position & 1 else None for position, row in enumerate(rows)])
