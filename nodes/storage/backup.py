"""The backup format: a snapshot of every group, and the entries from there to one cut, in one file.

A line with the format's number is followed by:

1. The snapshots, as MessagePack arrays `[group, piece]`, starting with group 0. A partition's
   snapshot includes its body files, in the section `/bodies`. Its entries create any later ones.
2. The entries after the snapshots, as arrays `[group, entry]`, in the same order of groups.
3. The offset of the entries in the file, in 8 bytes.
4. The BLAKE2b-128 digest of the rest, in 16 bytes.

Format 1 lacks parts 2 and 3, so each of its groups is from another moment. It is still written for
a cluster that can go back to a release which reads no other.
"""

from __future__ import annotations

import os
import re
import struct
from collections.abc import Callable, Iterable, Iterator, Sequence
from pathlib import Path
from typing import Any, BinaryIO, TypeAlias

import msgpack  # type: ignore[import-untyped]
import msgspec

from ...protocols.records import Entry, GroupId
from ...protocols.replica.snapshot import ITEM_BYTES_MAX, DamagedSnapshot, UnknownFormat
from ..files import version_mismatch
from .progress import Advance, Progress, silent
from .snapshots import BLOCK_BYTES, DIGEST_BYTES, new_digest

VERSION, WITHOUT_CUT = 2, 1
_FIRST_LINE = b"coterie backup %d\n"
_START = len(_FIRST_LINE % VERSION)
_OFFSET = struct.Struct(">Q")

ATTEMPTS = 5
"""Attempts to copy a group. A leader change restarts the copy."""

State: TypeAlias = Callable[[GroupId], Iterable[bytes]]
"""Streams a group's snapshot. Raises ConnectionError if interrupted."""


class DamagedBackup(DamagedSnapshot):
    """The file is not a complete, valid backup."""


class Logs:
    """Collects the groups' entries in an empty file, because they arrive in turns."""

    def __init__(self, spool: BinaryIO) -> None:
        self._spool = spool
        self._ranges: dict[GroupId, list[tuple[int, int]]] = {}

    def add(self, group: GroupId, entries: Sequence[Entry]) -> None:
        if data := b"".join(msgspec.msgpack.encode((group, entry)) for entry in entries):
            self._ranges.setdefault(group, []).append((self._spool.tell(), len(data)))
            self._spool.write(data)

    def discard(self, group: GroupId) -> None:
        self._ranges.pop(group, None)

    def copy_to(self, file: BinaryIO) -> None:
        for group in sorted(self._ranges):
            for offset, size in self._ranges[group]:
                self._spool.seek(offset)
                file.write(self._spool.read(size))


def write(
    file: BinaryIO,
    groups: Iterable[GroupId],
    state: State,
    progress: Progress = silent,
    estimate: int = 0,
    finish: Callable[[], Logs | None] = lambda: None,
) -> None:
    """Write a backup of about `estimate` bytes to an empty, readable, seekable file.

    After the snapshots, `finish` returns the entries up to the cut, or None for format 1. Its
    errors and those of `state` propagate.
    """
    packer, advance = msgpack.Packer(), progress("saving", estimate)
    file.seek(_START)
    for group in groups:
        start = file.tell()
        for left in reversed(range(ATTEMPTS)):
            begun = False
            try:
                for piece in state(group):
                    begun = True
                    if piece:
                        advance(file.write(packer.pack((group, piece))))
                break
            except ConnectionError:
                if not left or not begun:
                    raise
                advance(start - file.tell())
                file.seek(start)
                file.truncate()
    if (logs := finish()) is not None:
        offset = file.tell()
        logs.copy_to(file)
        file.write(_OFFSET.pack(offset))
    size = file.tell()
    file.seek(0)
    file.write(_FIRST_LINE % (WITHOUT_CUT if logs is None else VERSION))
    file.write(_digest(file, size, progress))


def is_backup(path: Path) -> bool:
    """True if the file starts like a backup. Raises OSError."""
    return _version(path) is not None


def _version(path: Path) -> int | None:
    with open(path, "rb") as file:
        line = file.readline(64)
    match = re.fullmatch(rb"coterie backup (\d+)\n", line)
    if not match and re.match(rb"\W{0,3}coterie backup \d+[\r\n]", line.replace(b"\0", b"")):
        raise DamagedBackup("it was converted as text, for example by PowerShell's > or by FTP")
    return int(match[1]) if match else None


def check(path: Path, progress: Progress = silent) -> str:
    """Verify a backup and return its hex digest. Raises `DamagedBackup`, OSError."""
    size, version = _size(path), _version(path)
    if version is not None and version > VERSION:
        raise UnknownFormat(version_mismatch(path, version, VERSION))
    if size < _START or version is None:
        raise DamagedBackup("it is not a backup, or is truncated or compressed")
    with open(path, "rb") as file:
        digest = _digest(file, size, progress)
        if file.read() != digest:
            raise DamagedBackup("its digest is wrong")
    return digest.hex()


def has_cut(file: BinaryIO) -> bool:
    """Whether a backup that was checked is one cut through all groups. Raises OSError."""
    file.seek(0)
    return file.read(_START) != _FIRST_LINE % WITHOUT_CUT


def read(file: BinaryIO, advance: Advance = lambda size: None) -> Iterator[tuple[GroupId, bytes]]:
    """The snapshots' pieces in a backup that was checked, with their groups. Raises OSError."""
    return _items(file, range(_START, _log_range(file).start), advance)


def read_entries(
    file: BinaryIO, advance: Advance = lambda size: None
) -> Iterator[tuple[GroupId, Entry]]:
    """Likewise, its entries. Raises `DamagedBackup`, OSError."""
    for item in _items(file, _log_range(file), advance):
        try:
            yield msgspec.convert(item, tuple[GroupId, Entry])
        except msgspec.ValidationError as error:
            raise DamagedBackup(f"an entry cannot be read: {error}") from None


def _log_range(file: BinaryIO) -> range:
    """The offsets of the entries' bytes."""
    end = file.seek(0, os.SEEK_END) - DIGEST_BYTES
    if not has_cut(file):
        return range(end, end)
    end = file.seek(end - _OFFSET.size)
    (start,) = _OFFSET.unpack(file.read(_OFFSET.size))
    if not _START <= start <= end:
        raise DamagedBackup("the offset of its entries is wrong")
    return range(start, end)


def _items(file: BinaryIO, offsets: range, advance: Advance) -> Iterator[Any]:
    unpacker = msgpack.Unpacker(max_buffer_size=2 * ITEM_BYTES_MAX)
    for offset in offsets[::BLOCK_BYTES]:
        file.seek(offset)  # A restore reads the snapshots and the entries in turns.
        block = file.read(min(BLOCK_BYTES, offsets.stop - offset))
        unpacker.feed(block)
        advance(len(block))
        yield from unpacker


def _size(path: Path) -> int:
    """The bytes before the digest."""
    return os.path.getsize(path) - DIGEST_BYTES


def _digest(file: BinaryIO, size: int, progress: Progress) -> bytes:
    """Hash the first `size` bytes and leave the file positioned after them."""
    digest, advance = new_digest(), progress("computing the digest", size)
    file.seek(0)
    for block in _blocks(file, size):
        digest.update(block)
        advance(len(block))
    return digest.digest()


def _blocks(file: BinaryIO, size: int) -> Iterator[bytes]:
    while size and (block := file.read(min(size, BLOCK_BYTES))):
        size -= len(block)
        yield block
