"""The snapshot format: a stream of MessagePack arrays `[section, chunk, crc]`.

The first item holds the `Header` and the last has the section `END`. Each CRC covers everything
before it, so a truncated, spliced or altered stream raises `DamagedSnapshot`. Equal states produce
identical bytes.
"""

from __future__ import annotations

import struct
import zlib
from collections.abc import Iterable, Iterator, Mapping
from typing import TypeVar

import msgpack  # type: ignore[import-untyped]
import msgspec

from ..errors import Code
from ..records import ClockMark, GroupId

VERSION = 1
HEADER, WINDOWS, KEYS, BODIES, END = "", "/windows", "/keys", "/bodies", "."
"""Reserved section names. All others are plugin names. Only a backup has `BODIES`."""

ITEM_BYTES_MAX = 4 << 20
"""No built-in chunk is larger: about 1,000 records, or a single one of 1 MiB."""

READABLE_BYTES_MAX = 1 << 30
"""A third-party machine may put its whole state in one chunk."""

PIECE_BYTES = 2 << 20
"""A larger chunk is encoded in pieces."""

_BIN_32, _BIN_32_TYPE = struct.Struct(">BI"), 0xC6
"""How MessagePack begins a binary value of 64 KiB or more."""

CHUNK_ROWS, CHUNK_BYTES = 1_000, 64 * 1024

Section = tuple[str, Iterable[bytes]]
Row = TypeVar("Row")
K = TypeVar("K")
V = TypeVar("V")


class Header(msgspec.Struct, array_like=True, frozen=True, gc=False):
    """The position of a snapshot: last entry, log time, operation number and configuration.
    `digest_at` is the operation number of the next state comparison."""

    version: int
    group: GroupId
    index: int
    term: int
    time_us: int
    number: int
    digest_at: int
    configuration_index: int
    configuration: bytes
    clock_mark: ClockMark | None = None
    """Not a section: a reader takes an unknown section for damage, and not for a newer version."""
    fingerprints: tuple[tuple[str, bytes], ...] = ()
    """Of the plugins' code (`plugin_hosting/checksums.py`). No section, for the same reason."""


def cut(rows: Iterable[Row]) -> Iterator[list[Row]]:
    """Split rows into chunks of at most 1,000 rows and about 64 KiB."""
    chunk: list[Row] = []
    size = 0
    for row in rows:
        chunk.append(row)
        size += len(msgspec.msgpack.encode(row))
        if size >= CHUNK_BYTES or len(chunk) == CHUNK_ROWS:
            yield chunk
            chunk, size = [], 0
    if chunk:
        yield chunk


def copy_items(table: Mapping[K, V]) -> Iterator[tuple[K, V]]:
    """The present items of a table. A list of them would take four times the memory."""
    return zip(list(table), list(table.values()), strict=True)


class SharedNumbers(dict[int, int]):
    """Gives equal numbers one object.

    The records of one operation share its session, client and number. Decoding makes an object
    for each, so a restored state would be larger than the one that the node has admitted.
    """

    def __missing__(self, number: int) -> int:
        self[number] = number
        return number


class DamagedSnapshot(Exception):
    """The bytes are not a complete, valid snapshot of this group."""

    code = Code.CORRUPT_LOG


class UnknownFormat(DamagedSnapshot):
    """The data may be intact, but this release cannot read its format version."""


def encode(header: Header, sections: Iterable[Section]) -> Iterator[bytes]:
    """Encode a snapshot lazily, item by item."""
    packer = msgpack.Packer()
    crc = 0

    def item(section: str, chunk: bytes) -> Iterator[bytes]:
        nonlocal crc
        crc = zlib.crc32(chunk, zlib.crc32(section.encode(), crc))
        if len(chunk) <= PIECE_BYTES:
            yield packer.pack((section, chunk, crc))
            return
        # The packer would take three times the chunk's memory, and a backup sends it in frames.
        yield (
            packer.pack_array_header(3)
            + packer.pack(section)
            + _BIN_32.pack(_BIN_32_TYPE, len(chunk))
        )
        for start in range(0, len(chunk), PIECE_BYTES):
            yield chunk[start : start + PIECE_BYTES]
        yield packer.pack(crc)

    fields = msgspec.structs.astuple(header)
    while fields[-1] in (None, ()):  # The header ends with its last field that is in use.
        fields = fields[:-1]
    yield from item(HEADER, msgspec.msgpack.encode(fields))
    for section, chunks in sections:
        for chunk in chunks:
            yield from item(section, chunk)
    yield from item(END, b"")


class Reader:
    """An incremental parser. It sets `header` after the first item, `complete` after the last."""

    def __init__(self, group: GroupId) -> None:
        self.header: Header | None = None
        self.complete = False
        self._group = group
        self._crc = 0
        # A damaged length must allocate nothing beyond the bytes that were fed.
        self._unpacker = msgpack.Unpacker(
            max_buffer_size=READABLE_BYTES_MAX + 2 * ITEM_BYTES_MAX, max_array_len=16
        )

    def feed(self, data: bytes) -> Iterator[tuple[str, bytes]]:
        """Yield the (section, chunk) pairs that `data` completes, except the header. The caller
        must exhaust the iterator. Raises `DamagedSnapshot`."""
        try:
            self._unpacker.feed(data)
            for item in self._unpacker:
                found = self._check(item)
                if found is not None:
                    yield found
        except (DamagedSnapshot, MemoryError):
            raise
        except Exception as error:  # the unpacker raises many types on invalid input
            raise DamagedSnapshot(f"not a snapshot: {error}") from error

    def _check(self, item: object) -> tuple[str, bytes] | None:
        if self.complete:
            raise DamagedSnapshot("there is data after the end of the snapshot")
        match item:
            case [str() as section, bytes() as chunk, int() as crc]:
                self._crc = zlib.crc32(chunk, zlib.crc32(section.encode(), self._crc))
                if crc != self._crc:
                    raise DamagedSnapshot("a checksum is wrong")
            case _:
                raise DamagedSnapshot("an item is not a section, chunk and checksum")
        if (self.header is None) is not (section == HEADER):
            raise DamagedSnapshot("it does not begin with its one header")
        if section == HEADER:
            self.header = self._header(chunk)
        elif section == END:
            self.complete = True
        else:
            return section, chunk
        return None

    def _header(self, chunk: bytes) -> Header:
        version = msgspec.msgpack.decode(chunk)[0]  # the other fields may differ by version
        if version != VERSION:
            raise UnknownFormat(
                f"its format is {version}, this program reads {VERSION}: upgrade coterie"
            )
        header = msgspec.msgpack.decode(chunk, type=Header)
        if header.group != self._group:
            raise DamagedSnapshot(f"it is of group {header.group}, not of {self._group}")
        return header
