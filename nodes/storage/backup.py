"""A backup: the state of every group of a cluster, in one file.

The law: a file that passes `check` is the one that was written, to the last bit. Each group stands
in it as of one moment of its own; the groups are copied one after the other.

Behind `MAGIC` come MessagePack arrays `[group, piece]`, the pieces of a group making the stream of
its snapshot (`protocols/snapshot.py`), group 0 first. The last 16 bytes are the BLAKE2b-128 digest
of all before them.
"""

from __future__ import annotations

import os
from collections.abc import Callable, Iterable, Iterator
from pathlib import Path
from typing import BinaryIO, TypeAlias

import msgpack  # type: ignore[import-untyped]

from ...protocols.records import GroupId
from ...protocols.snapshot import ITEM_BYTES_MAX, DamagedSnapshot
from .snapshots import BLOCK_BYTES, DIGEST_BYTES, new_digest

MAGIC = b"coterie backup 1\n"

ATTEMPTS = 5
"""So often a group is copied from its beginning: its leader may change meanwhile."""

State: TypeAlias = Callable[[GroupId], Iterable[bytes]]
"""The state of a group. ConnectionError: it was interrupted, or could not begin."""


class DamagedBackup(DamagedSnapshot):
    """The file is not a whole backup."""


def write(file: BinaryIO, groups: Iterable[GroupId], state: State) -> None:
    """Write the backup of these groups to a file that is empty and can be read and cut. Raises what
    `state` does, OSError."""
    packer = msgpack.Packer()
    file.write(MAGIC)
    for group in groups:
        start = file.tell()
        for left in reversed(range(ATTEMPTS)):
            try:
                for piece in state(group):
                    file.write(packer.pack((group, piece)))
                break
            except ConnectionError:
                if not left or file.tell() == start:
                    raise
                file.seek(start)
                file.truncate()
    file.write(_digest(file, file.tell()))


def is_backup(path: Path) -> bool:
    """Does the file say that it is one? Raises OSError."""
    with open(path, "rb") as file:
        return file.read(len(MAGIC)) == MAGIC


def check(path: Path) -> str:
    """The digest of a backup that is whole, in hexadecimal. Raises `DamagedBackup`, OSError."""
    size = _size(path)
    if size < len(MAGIC) or not is_backup(path):
        raise DamagedBackup("it is no backup, or only the beginning of one")
    with open(path, "rb") as file:
        digest = _digest(file, size)
        if file.read() != digest:
            raise DamagedBackup("its digest is wrong")
    return digest.hex()


def read(path: Path) -> Iterator[tuple[GroupId, bytes]]:
    """The pieces of a backup that was checked, with their groups. Raises OSError."""
    unpacker = msgpack.Unpacker(max_buffer_size=2 * ITEM_BYTES_MAX)
    with open(path, "rb") as file:
        file.seek(len(MAGIC))
        for block in _blocks(file, _size(path) - len(MAGIC)):
            unpacker.feed(block)
            yield from unpacker


def _size(path: Path) -> int:
    """The bytes before the digest."""
    return os.path.getsize(path) - DIGEST_BYTES


def _digest(file: BinaryIO, size: int) -> bytes:
    """The digest of so many bytes, behind which the file then stands."""
    digest = new_digest()
    file.seek(0)
    for block in _blocks(file, size):
        digest.update(block)
    return digest.digest()


def _blocks(file: BinaryIO, size: int) -> Iterator[bytes]:
    while size and (block := file.read(min(size, BLOCK_BYTES))):
        size -= len(block)
        yield block
