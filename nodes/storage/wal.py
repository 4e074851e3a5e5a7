"""The WAL format. No I/O.

Reading a log returns every batch, except possibly a last one torn by a crash, or raises
`CorruptLog`. Synced data is never lost silently.

A log is a sequence of zero-filled segments that are never reused. A crash leaves each 512-byte
sector of an unsynced write either old or new. Every written sector starts with `MARK`, followed by
`ROOM` bytes of the stream, so neither user data nor a flipped bit can make it look unwritten.

The first sector is the header, synced before any batch. Each write then adds one batch:

    u32 length, u8 kind, u24 check | u32 count, u32 crc | payload, padded to 8 bytes

The payload is a MessagePack array of `count` records. `crc` (CRC-32) is chained back to the first
segment. The first word lies within one sector and has its own position-dependent check, so it gives
the extent of the batch even if the rest is torn. A zero word ends the data.

At most one batch is unsynced at a time. The exception is between a RELAXED and a CLOSED batch,
where the last segment may end at any batch and the reader reports this.

A segment is sealed after its successor's header is durable and before the successor's first batch.
The seal is a single word of kind SEALED and length 0, written atomically and outside the CRC chain.
It reveals a missing, empty or zeroed successor.

Before old segments are deleted, a `Released` record in a live segment names the first one still
needed. A log that starts later than that, or later than 1 without such a record, has lost data.
"""

from __future__ import annotations

import struct
import zlib
from collections.abc import Sequence
from typing import NamedTuple, TypeAlias

import msgspec

from ...protocols.errors import Code
from ...protocols.records import NodeId, Record

SECTOR = 512
MARK = b"\x9d" * 8
ROOM = SECTOR - len(MARK)
FIRST = ROOM
"""The stream offset of the first batch, after the header sector."""

RECORDS, RELAXED, CLOSED, SEALED = KINDS = 0xB7, 0xAE, 0xD9, 0x65
"""Batch kinds. All but SEALED hold records. RELAXED starts unsynced writing and CLOSED ends it. No
single bit flip turns a kind into zero or another kind."""

MAGIC = b"coterie\n"
VERSION = 1
_HEADER = struct.Struct("<8sIIQQQBB255s")
WORD = struct.Struct("<Q")
_CHECKED = struct.Struct("<IBQ")
REST = struct.Struct("<II")
_CRC = struct.Struct("<I")
HEAD = WORD.size + REST.size

PIECE = 512 * SECTOR
"""The read size for scans within a segment."""


class Released(msgspec.Struct, array_like=True, frozen=True, gc=False, tag=0):
    """The segments before `segment` are no longer needed."""

    segment: int


LogRecord: TypeAlias = Record | Released

_encoder = msgspec.msgpack.Encoder()


class CorruptLog(Exception):
    """The log lost or changed something that was synced; the node must not vote with it.

    `segment` is the segment's number, `offset` the byte in its file where the trouble begins.
    """

    code = Code.CORRUPT_LOG

    def __init__(self, segment: int, offset: int, reason: str) -> None:
        super().__init__(
            f"segment {segment} of the log is damaged at byte {offset}: {reason}. This node must "
            "not vote with it: move its data directory away and start it with an empty one; it "
            "then joins as a learner and copies what it needs from its peers"
        )
        self.segment = segment
        self.offset = offset
        self.reason = reason


class ForeignLog(Exception):
    """The log is intact but belongs to another node or format version."""

    code = Code.CORRUPT_LOG


class Header(NamedTuple):
    """A segment header. `chained` is the previous segment's final CRC. `relaxed` is set if the
    segment starts between RELAXED and CLOSED."""

    node: NodeId
    incarnation: int
    number: int
    size: int
    chained: int
    relaxed: bool


def encode_header(header: Header) -> bytes:
    """The first sector of a segment."""
    node = header.node.encode()
    fields = _HEADER.pack(
        MAGIC, VERSION, header.chained, header.number, header.size,
        header.incarnation, header.relaxed, len(node), node,
    )  # fmt: skip
    body = MARK + fields.ljust(ROOM - _CRC.size, b"\0")
    return body + _CRC.pack(zlib.crc32(body))


def decode_header(number: int, sector: bytes) -> tuple[Header, int]:
    """The header of segment `number` and its CRC; raises `CorruptLog` or `ForeignLog`."""
    crc = zlib.crc32(sector[: -_CRC.size])
    if len(sector) < SECTOR or crc != _CRC.unpack(sector[-_CRC.size :])[0]:
        raise CorruptLog(number, 0, "its header is damaged")
    magic, version, chained, stored, size, incarnation, relaxed, length, node = _HEADER.unpack_from(
        sector, len(MARK)
    )
    if magic != MAGIC or version != VERSION:
        raise ForeignLog(
            f"segment {number} of the log has format {version}; this program reads {VERSION}: "
            "start the node with the version of coterie that wrote it"
        )
    if stored != number:
        raise CorruptLog(number, 0, f"it is segment {stored} under another name")
    return Header(node[:length].decode(), incarnation, number, size, chained, bool(relaxed)), crc


def encode_records(records: Sequence[LogRecord]) -> bytes:
    """The payload of a batch."""
    return _encoder.encode(records)


def position(offset: int) -> int:
    """The file position of a stream offset. At a sector boundary, that of the mark."""
    sector, rest = divmod(offset, ROOM)
    return sector * SECTOR + (rest and len(MARK) + rest)


def extent(payload: int) -> int:
    """The stream length of a batch with `payload` bytes."""
    return HEAD + payload + -payload % 8


def size_for(payload: int) -> int:
    """The smallest segment size that holds a batch with `payload` bytes."""
    return -(-(FIRST + extent(payload) + WORD.size) // ROOM) * SECTOR


class Segment:
    """The end of a segment: where the next batch goes. Frames batches; does not write them."""

    def __init__(self, header: Header, crc: int) -> None:
        self.header = header
        self.seed = crc
        self.crc = crc
        self.relaxed = header.relaxed
        self.offset = FIRST
        self._end = header.size // SECTOR * ROOM

    def begin(self, kind: int) -> None:
        """Track whether the batches after one of this kind are synced."""
        if kind != RECORDS:
            self.relaxed = kind == RELAXED

    @property
    def empty(self) -> bool:
        return self.offset == FIRST

    @property
    def used(self) -> float:
        """The part of the segment that is written, 0 to 1."""
        return self.offset / self._end

    def fits(self, payload: int) -> bool:
        """True if there is room for a batch with `payload` bytes and the seal."""
        return self.offset + extent(payload) + WORD.size <= self._end

    def append(self, kind: int, count: int, payload: bytes) -> tuple[int, bytes]:
        """Frame the next batch: where in the file it goes, and its bytes."""
        length, offset = len(payload), self.offset
        word = first_word(length, kind, offset, self.seed)
        self.crc = chain(self.crc, word, count, payload)
        padding = bytes(-length % 8)
        stream = b"".join((word, REST.pack(count, self.crc), payload, padding))
        self.offset = offset + len(stream)
        self.begin(kind)
        cut = -offset % ROOM  # what still fits in a sector begun by an earlier batch
        pieces = [stream[at : at + ROOM] for at in range(cut, len(stream), ROOM)]
        return position(offset), MARK.join([stream[:cut], *pieces])

    def seal(self) -> tuple[int, bytes] | None:
        """The position and bytes of the seal. None if an older version left no room for it."""
        if self.offset + WORD.size > self._end:
            return None
        mark = b"" if self.offset % ROOM else MARK
        return position(self.offset), mark + first_word(0, SEALED, self.offset, self.seed)


def first_word(length: int, kind: int, offset: int, seed: int) -> bytes:
    check = zlib.crc32(_CHECKED.pack(length, kind, offset), seed) & 0xFFFFFF
    return WORD.pack(length | kind << 32 | check << 40)


def chain(crc: int, word: bytes, count: int, payload: bytes) -> int:
    """Extend the CRC chain by a batch, excluding its padding."""
    return zlib.crc32(payload, zlib.crc32(word + _CRC.pack(count), crc))


class Batch(NamedTuple):
    """A batch as read or written: its segment, its offset in the stream, the CRC before it and
    its records."""

    segment: int
    offset: int
    crc: int
    records: Sequence[LogRecord]
