"""Reads WAL segments and distinguishes torn writes from corruption.

Only the last batch of the last segment may be torn, and only by a missing sector. Any other damage
raises `CorruptLog`.
"""

from __future__ import annotations

import itertools
import struct
from collections.abc import Callable, Iterator, Sequence
from typing import NamedTuple

import msgspec

from .wal import (
    HEAD,
    KINDS,
    MARK,
    PIECE,
    REST,
    ROOM,
    SEALED,
    SECTOR,
    WORD,
    Batch,
    CorruptLog,
    LogRecord,
    Released,
    Segment,
    chain,
    decode_header,
    extent,
    first_word,
    position,
)

_decoder = msgspec.msgpack.Decoder(list[LogRecord])
_SECTORS = struct.Struct(f"{len(MARK)}x{ROOM}s" * 128)


class Recovered(NamedTuple):
    """The result of recovery.

    - `segment`: where to append, or None if there is no log.
    - `torn`: position and length of a torn write, to zero and sync before appending.
    - `blank`: a preallocated, unused segment, to delete.
    - `extents`: each segment's header CRC and stream end.
    - `released`: the oldest segment still needed.
    - `unsealed`: the second last segment, if it still needs its seal.
    """

    segment: Segment | None
    torn: tuple[int, int]
    blank: int | None
    extents: dict[int, tuple[int, int]]
    released: int
    unsealed: Segment | None = None


def recover(
    numbers: Sequence[int], read: Callable[[int], bytes], take: Callable[[Batch], object]
) -> Recovered:
    """Read the segments `numbers` (sorted) with `read` and hand every batch to `take`, which must
    forget them all if this raises `CorruptLog` or `ForeignLog`."""
    blank = None
    if numbers and _zero(read(numbers[-1]), 0):
        blank, numbers = numbers[-1], numbers[:-1]  # preallocated, perhaps partly
    if not numbers:
        return Recovered(None, (0, 0), blank, {}, 1)
    extents: dict[int, tuple[int, int]] = {}
    chained = 0 if numbers[0] == 1 else None
    released, unsealed, reader = 1, None, None
    for expected, number in enumerate(numbers, numbers[0]):
        if number != expected:
            raise CorruptLog(expected, 0, "the segment is missing")
        unsealed = reader.segment if reader is not None and not reader.sealed else None
        reader = _Reader(number, read(number), chained)
        reader.run(take, last=number == numbers[-1])
        chained, released = reader.segment.crc, max(released, reader.released)
        extents[number] = reader.segment.seed, reader.segment.offset
    if numbers[0] > released:
        raise CorruptLog(numbers[0] - 1, 0, "the segment is missing")
    assert reader is not None
    if reader.sealed:
        raise CorruptLog(numbers[-1] + 1, 0, "the segment was begun, and is missing or empty")
    return Recovered(reader.segment, reader.torn, blank, extents, released, unsealed)


def read_batches(
    read: Callable[[int, int], bytes], number: int, seed: int, start: tuple[int, int], stop: int
) -> Iterator[list[LogRecord]]:
    """The records of each batch from the middle of a segment: `start` is (offset in the stream,
    CRC before it), `stop` the offset behind the last batch; `read(position, size)` reads the file.
    Raises `CorruptLog`."""
    offset, crc = start
    base = offset - offset % ROOM
    stream = b""

    def has(length: int) -> bool:
        """Buffer `length` bytes from `offset`. Returns False at the end of the file."""
        nonlocal base, stream
        missing = offset + length - base - len(stream)
        if missing > 0:
            sector = offset // ROOM
            stream, base, at = stream[sector * ROOM - base :], sector * ROOM, base + len(stream)
            size = max(PIECE, -(-missing // ROOM) * SECTOR)
            stream += _unmarked(read(at // ROOM * SECTOR, size))
        return len(stream) >= offset + length - base

    while offset < stop:
        head = _head(stream, offset - base, seed, base) if has(HEAD) else None
        if head is None or not has(extent(head[0])):
            raise CorruptLog(number, position(offset), "a batch is no longer there")
        payload, count, after = _body(stream, offset - base, head[0], crc)
        if after is None:
            raise CorruptLog(number, position(offset), "a batch's checksum is wrong")
        yield _records(number, offset, payload, count)
        crc, offset = after, offset + extent(head[0])


class _Reader:
    """Reads one segment.

    It strips the marks a piece at a time. A copy of the whole stream would take three times as
    long, because all of its memory would be new to the process.
    """

    def __init__(self, number: int, data: bytes, chained: int | None) -> None:
        self.number = number
        self.data = data
        header, crc = decode_header(number, data[:SECTOR])
        if len(data) != header.size:
            raise CorruptLog(number, len(data), f"it has {len(data)} of {header.size} bytes")
        if chained is not None and header.chained != chained:
            raise CorruptLog(number, 0, "batches between it and the segment before are missing")
        self.segment = Segment(header, crc)
        self.torn = (0, 0)
        self.released = 1
        self.sealed = False
        self._piece = b""
        self._base = 0
        """Where in the stream `_piece` begins."""

    def run(self, take: Callable[[Batch], object], last: bool) -> None:
        """Read all batches; decide whether what follows them is nothing, torn or corrupt."""
        segment, reason = self.segment, ""
        while not reason and not self.sealed and self._word().strip(b"\0"):
            reason = self._batch(take)
        start = position(segment.offset + self.sealed * WORD.size)
        if _zero(self.data, start):
            return
        if not last:
            raise CorruptLog(self.number, start, reason or "its end is not clean")
        if self.sealed or not self._is_torn():
            raise CorruptLog(self.number, start, reason or "there are bytes beyond its end")
        self.torn = (start, len(self.data.rstrip(b"\0")) - start)

    def _buffer(self, length: int) -> int:
        """Load the next `length` bytes into `_piece`, and return their position in it.

        At the end of the segment, it loads those that are left.
        """
        offset = self.segment.offset
        if offset + length > self._base + len(self._piece):
            sector = offset // ROOM
            start = sector * SECTOR
            stop = max(start + PIECE, -(-(offset + length) // ROOM) * SECTOR)
            self._piece = _unmarked(memoryview(self.data)[start:stop])
            self._base = sector * ROOM
        return offset - self._base

    def _word(self) -> bytes:
        start = self._buffer(WORD.size)
        return self._piece[start : start + WORD.size]

    def _next_head(self) -> tuple[int, int] | None:
        """Parse the header of the batch at the segment's offset. None if it is not valid."""
        start = self._buffer(HEAD)
        return _head(self._piece, start, self.segment.seed, self._base)

    def _batch(self, take: Callable[[Batch], object]) -> str:
        """Read the batch at the segment's offset and step over it, or say what is wrong."""
        segment = self.segment
        at = segment.offset
        head = self._next_head()
        if head is None:
            return "a batch's first word is damaged"
        length, kind = head
        if kind == SEALED:
            self.sealed = True
            return "" if self._marked(at, at + WORD.size) else "a sector's mark is wrong"
        stop = at + extent(length)
        start = self._buffer(stop - at)
        if stop > self._base + len(self._piece):
            return "a batch reaches beyond its end"
        payload, count, crc = _body(self._piece, start, length, segment.crc)
        if crc is None:
            return "a batch's checksum is wrong"
        if not self._marked(at, stop):
            return "a sector's mark is wrong"
        records = _records(self.number, at, payload, count)
        for record in records:
            if type(record) is Released:
                self.released = max(self.released, record.segment)
        take(Batch(self.number, at, segment.crc, records))
        segment.crc, segment.offset = crc, stop
        segment.begin(kind)
        return ""

    def _marked(self, at: int, stop: int) -> bool:
        """True if every sector starting in this range has its mark. Only the mark reveals a missing
        sector whose data is all zeros."""
        data, first = self.data, -(-position(at) // SECTOR) * SECTOR
        sectors = range(first, position(stop - 1) + 1, SECTOR)
        if len(sectors) <= len(MARK):
            return all(data.startswith(MARK, sector) for sector in sectors)
        # Each slice takes one byte of every mark.
        columns = (data[first + n : sectors[-1] + n + 1 : SECTOR] for n in range(len(MARK)))
        return all(c.count(byte) == len(sectors) for c, byte in zip(columns, MARK, strict=True))

    def _is_torn(self) -> bool:
        """True if the damage at the segment's offset is what a crash leaves of one last write."""
        at, relaxed = self.segment.offset, self.segment.relaxed
        start = position(at)
        head = self._next_head()
        if head is not None:
            stop = position(at + extent(head[0]) - 1) + 1
            if stop > len(self.data) or not (relaxed or _zero(self.data, stop)):
                return False  # something follows: this batch was synced
            return any(_zero(self.data, low, min(high, stop)) for low, high in _chunks(start, stop))
        sector_end = start - start % SECTOR + SECTOR
        if not _zero(self.data, start, sector_end):
            return False  # the sector was written, so the first word was there
        return relaxed or not self._later_batch(at)

    def _later_batch(self, at: int) -> bool:
        """True if a batch begins beyond `at`: then the one at `at` was synced."""
        stream = _unmarked(self.data)
        for kind in KINDS:
            found = stream.find(kind, at)
            while found >= 0:
                word = found - 4  # the start of a batch with its kind byte here
                if word % 8 == 0 and _head(stream, word, self.segment.seed) is not None:
                    return True
                found = stream.find(kind, found + 1)
        return False


def _head(stream: bytes, at: int, seed: int, base: int = 0) -> tuple[int, int] | None:
    """Length and kind of the batch at `at`, None if there is none or its word is damaged. `base`
    is where in the segment's stream this part of it begins."""
    word = stream[at : at + WORD.size]
    if len(word) < WORD.size:
        return None
    value = WORD.unpack(word)[0]
    length, kind = value & 0xFFFFFFFF, value >> 32 & 0xFF
    if kind != SEALED and len(stream) - at < HEAD:
        return None
    if kind not in KINDS or word != first_word(length, kind, base + at, seed):
        return None
    return length, kind


def _body(stream: bytes, at: int, length: int, crc: int) -> tuple[bytes, int, int | None]:
    """The payload, count and CRC of the batch at `at`. The CRC is None on a mismatch."""
    payload = stream[at + HEAD : at + HEAD + length]
    count, stored = REST.unpack_from(stream, at + WORD.size)
    right = stored == chain(crc, stream[at : at + WORD.size], count, payload)
    return payload, count, stored if right else None


def _records(number: int, offset: int, payload: bytes, count: int) -> list[LogRecord]:
    """The records of the batch at `offset`."""
    try:
        records = _decoder.decode(payload)
    except (msgspec.MsgspecError, UnicodeDecodeError) as error:
        raise CorruptLog(number, position(offset), f"a record is unknown ({error})") from error
    if len(records) != count:
        raise CorruptLog(number, position(offset), "a batch has another number of records")
    return records


def _unmarked(data: bytes | memoryview) -> bytes:
    """Strip the marks from whole sectors."""
    bulk = len(data) - len(data) % _SECTORS.size
    rest = [data[at + len(MARK) : at + SECTOR] for at in range(bulk, len(data), SECTOR)]
    return b"".join([*map(b"".join, _SECTORS.iter_unpack(memoryview(data)[:bulk])), *rest])


def _chunks(start: int, stop: int) -> list[tuple[int, int]]:
    """The pieces of [start, stop) that lie in one sector each."""
    edges = [start, *range(start - start % SECTOR + SECTOR, stop, SECTOR), stop]
    return list(itertools.pairwise(edges))


def _zero(data: bytes, start: int, stop: int | None = None) -> bool:
    stop = len(data) if stop is None else stop
    return data.count(0, start, stop) == stop - start
