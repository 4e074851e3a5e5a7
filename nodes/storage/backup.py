"""The backup format: a snapshot of every group in one file.

Groups are copied one after another, so each is consistent only in itself. `MAGIC` is followed by
MessagePack arrays `[group, piece]`, starting with group 0. The last 16 bytes are the BLAKE2b-128
digest of the rest. A partition's snapshot includes its body files, in the section `/bodies`.
"""

from __future__ import annotations

import os
import re
from collections.abc import Callable, Iterable, Iterator
from pathlib import Path
from typing import BinaryIO, TypeAlias

import msgpack  # type: ignore[import-untyped]

from ...protocols.records import GroupId
from ...protocols.replica.snapshot import ITEM_BYTES_MAX, DamagedSnapshot, UnknownFormat
from ..files import version_mismatch
from .progress import Advance, Progress, silent
from .snapshots import BLOCK_BYTES, DIGEST_BYTES, new_digest

VERSION = 1
MAGIC = b"coterie backup %d\n" % VERSION

ATTEMPTS = 5
"""Attempts to copy a group. A leader change restarts the copy."""

State: TypeAlias = Callable[[GroupId], Iterable[bytes]]
"""Streams a group's snapshot. Raises ConnectionError if interrupted."""


class DamagedBackup(DamagedSnapshot):
    """The file is not a complete, valid backup."""


def write(
    file: BinaryIO,
    groups: Iterable[GroupId],
    state: State,
    progress: Progress = silent,
    estimate: int = 0,
) -> None:
    """Write a backup of about `estimate` bytes to an empty, readable, seekable file. Errors of
    `state` propagate."""
    packer, advance = msgpack.Packer(), progress("saving", estimate)
    file.write(MAGIC)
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
    file.write(_digest(file, file.tell(), progress))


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
    if size < len(MAGIC) or version is None:
        raise DamagedBackup("it is not a backup, or is truncated or compressed")
    with open(path, "rb") as file:
        digest = _digest(file, size, progress)
        if file.read() != digest:
            raise DamagedBackup("its digest is wrong")
    return digest.hex()


def read(path: Path, advance: Advance = lambda size: None) -> Iterator[tuple[GroupId, bytes]]:
    """The pieces of a backup that was checked, with their groups. Raises OSError."""
    unpacker = msgpack.Unpacker(max_buffer_size=2 * ITEM_BYTES_MAX)
    with open(path, "rb") as file:
        file.seek(len(MAGIC))
        for block in _blocks(file, _size(path) - len(MAGIC)):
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
