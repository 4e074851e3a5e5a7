"""The format of the log: bytes in, records out. No files, no clock.

The law: what was synced is never lost in silence. Reading a log gives every batch that was
written, or all but the one whose write a crash tore, or raises `CorruptLog`.

A log is a row of segments of a fixed size, made of zeros and never used twice. The unit of a
torn write is the sector (512 bytes): a crash leaves each sector of an unsynced write either as it
was before or as it was to become. So that a missing sector can be told from a damaged one, every
sector begins with `MARK` and holds `ROOM` bytes of the stream behind it: no value a client stores
makes a written sector look unwritten, and no flipped bit does.

The first sector is the header. It is synced before the first batch is written, so a segment
whose header is missing has no batch. Then come batches, one per write:

    u32 length, u8 kind, u24 check | u32 count, u32 crc | payload, padded to 8 bytes

The payload is a MessagePack array of `count` records. `crc` (CRC-32) is chained over everything
before it, back to the first segment. The first word is checked on its own, with its position, and
lies in one sector: when it is there, the extent of the batch is known even if the rest is not. It
is the commit mark of the batch and stands in front for that reason. A zero word ends the data.

Only one batch is ever unsynced: the next is written after the sync returned. Between a batch of
kind RELAXED and one of kind CLOSED that does not hold: there the last segment may be cut at any
batch, and who reads it is told.

When the next segment has its header on disk, and before it has a batch, the one before is sealed:
one more first word, of kind SEALED and length 0, stands behind its last batch. It lies in one
sector, so it is there or not, and no CRC counts it. So the segment that follows a sealed one is
missed if it is gone, or empty, or was never more than zeros.

Old segments are removed from the front. That those before some number are no longer needed stands
in the log (`Released`) before the first of them goes; it always lies in a segment that is needed
itself. So a log that begins later than the greatest number it names, or than 1, lost something.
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
"""Stream offset of the first batch: behind the header's sector."""

RECORDS, RELAXED, CLOSED, SEALED = KINDS = 0xB7, 0xAE, 0xD9, 0x65
"""Kinds of batches: all but SEALED hold records; RELAXED also says that from here batches are not
synced one by one, CLOSED that all of them are. Each has several bits set, so that one flipped bit
never makes a zero word nor another kind."""

MAGIC = b"coterie\n"
VERSION = 1
_HEADER = struct.Struct("<8sIIQQQBB255s")
WORD = struct.Struct("<Q")
_CHECKED = struct.Struct("<IBQ")
REST = struct.Struct("<II")
_CRC = struct.Struct("<I")
HEAD = WORD.size + REST.size

PIECE = 512 * SECTOR
"""How much of a segment is read at once from its middle."""


class Released(msgspec.Struct, array_like=True, frozen=True, gc=False, tag=0):
    """Not of any group: the segments before this one are no longer needed."""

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
    """The log is whole, but not one this node may use: another node's, or another version's."""

    code = Code.CORRUPT_LOG


class Header(NamedTuple):
    """What a segment says of itself. `chained` is the CRC at the end of the segment before,
    `relaxed` whether it begins between RELAXED and CLOSED."""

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
    """Where in the file the stream's byte `offset` is written; with its mark, if it needs one."""
    sector, rest = divmod(offset, ROOM)
    return sector * SECTOR + (rest and len(MARK) + rest)


def extent(payload: int) -> int:
    """Bytes of the stream that a batch with so many bytes of payload takes."""
    return HEAD + payload + -payload % 8


def size_for(payload: int) -> int:
    """The smallest size of a segment, in bytes, that holds one batch of so many bytes."""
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
        """Note whether what comes behind a batch of this kind is synced batch by batch."""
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
        """True if a batch with so many bytes of payload fits in, and the seal behind it."""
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
        """The word that says that the next segment has begun: where it goes, and its bytes; None
        where there is no room (in a log of an earlier program)."""
        if self.offset + WORD.size > self._end:
            return None
        mark = b"" if self.offset % ROOM else MARK
        return position(self.offset), mark + first_word(0, SEALED, self.offset, self.seed)


def first_word(length: int, kind: int, offset: int, seed: int) -> bytes:
    check = zlib.crc32(_CHECKED.pack(length, kind, offset), seed) & 0xFFFFFF
    return WORD.pack(length | kind << 32 | check << 40)


def chain(crc: int, word: bytes, count: int, payload: bytes) -> int:
    """The CRC of a batch, from the CRC before it. The padding means nothing and is not in it."""
    return zlib.crc32(payload, zlib.crc32(word + _CRC.pack(count), crc))


class Batch(NamedTuple):
    """A batch as read or written: its segment, its offset in the stream, the CRC before it and
    its records."""

    segment: int
    offset: int
    crc: int
    records: Sequence[LogRecord]
