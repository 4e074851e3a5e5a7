"""Body files for the offline tools: read from stopped nodes and backups, written to a new cluster.

At most one file is in memory at a time.
"""

from __future__ import annotations

import errno
import os
from collections.abc import Callable, Iterable, Mapping, Sequence
from pathlib import Path
from typing import Any, Protocol

from ...protocols.plugin import Internal
from ...protocols.records import Entry, GroupId
from ...protocols.replica.body_files import BackupPiece, Blocks, BodyFile, FileName
from ...protocols.replica.replica import Replica
from .backup import DamagedBackup
from .bodies import BODIES, BodyStore, file_name
from .disk import FileDisk


class BodyOwner(Protocol):
    """A state machine that keeps data in body files."""

    def free_all(self) -> None: ...
    def files_in_use(self) -> dict[int, BodyFile]: ...
    def salvage_body_file(self, number: int, found: Blocks) -> tuple[Internal, int]: ...


def body_owners(replica: Replica) -> dict[str, BodyOwner]:
    machines: Mapping[str, Any] = replica.machines
    return {name: one for name, one in machines.items() if hasattr(one, "salvage_body_file")}


def path_of(directory: Path, group: GroupId, file: BodyFile) -> Path:
    return directory / file_name(FileName(group, file.number, file.size))


def read_blocks(directories: Iterable[Path], group: GroupId, file: BodyFile) -> Blocks:
    """Take each block from the first directory that has it intact. Raises OSError."""
    blocks: Blocks = [None] * file.count
    for directory in directories:
        if None not in blocks:
            break
        try:
            with open(path_of(directory, group, file), "rb", buffering=0) as opened:
                for block, found in enumerate(blocks):
                    if found is None:
                        blocks[block] = _read_block(opened.fileno(), file, block)
        except OSError as error:
            if error.errno not in (errno.ENOENT, errno.EIO):
                raise
    return blocks


def _read_block(descriptor: int, file: BodyFile, block: int) -> bytes | None:
    start = file.offset(block)
    try:
        data = os.pread(descriptor, file.offset(block + 1) - start, start)
    except OSError as error:
        if error.errno != errno.EIO:
            raise
        return None
    return data if file.is_intact(block, data) else None


def replay(replica: Replica, entry: Entry) -> list[tuple[BodyFile, bytes]]:
    """Apply an entry and return the files that it created. Purged messages are freed at once, so
    that only files which the state needs stay live."""
    replica.apply(entry)
    replica.take_notifications()
    for owner in body_owners(replica).values():
        owner.free_all()
    return replica.body_files.take_created()


class PieceJoiner:
    """Joins a backup's pieces, and passes each file's number and contents to `on_file`."""

    def __init__(self, on_file: Callable[[int, bytes], None]) -> None:
        self._on_file = on_file
        self._name: tuple[int, int] | None = None
        self._parts: list[bytes] = []

    def add(self, piece: BackupPiece) -> None:
        """Raises `DamagedBackup`."""
        if self._name != (piece.number, piece.size):
            self.finish()
        self._name = piece.number, piece.size
        self._parts.append(piece.data)
        if sum(map(len, self._parts)) == piece.size:
            data, self._parts = b"".join(self._parts), []
            self._on_file(piece.number, data)

    def finish(self) -> None:
        """Raises `DamagedBackup` if a file is unfinished."""
        if self._name is not None and any(self._parts):
            raise DamagedBackup(f"body file {self._name[0]} does not have its stated size")


class NewBodies:
    """Writes one group's files into the data directories of the nodes that will hold it."""

    def __init__(self, group: GroupId, nodes: Sequence[Path]) -> None:
        self._group = group
        self._directories = [node / BODIES for node in nodes]
        self._written: dict[int, int] = {}

    def __contains__(self, file: BodyFile) -> bool:
        return self._written.get(file.number) == file.size

    def write(self, number: int, data: bytes) -> None:
        """Raises `DiskError`, OSError."""
        for directory in self._directories:
            disk = FileDisk(directory, reserve_bytes=0, hold=False)
            try:
                BodyStore(disk).write(FileName(self._group, number, len(data)), data)
            finally:
                disk.close()
        self._written[number] = len(data)

    def keep(self, live: Mapping[int, BodyFile]) -> None:
        """Delete all other files. One that a crash brings back is deleted by its node."""
        for number in [number for number in self._written if number not in live]:
            name = file_name(FileName(self._group, number, self._written.pop(number)))
            for directory in self._directories:
                (directory / name).unlink()

    def is_intact(self, file: BodyFile) -> bool:
        """Read one copy back. All were written from the same bytes."""
        return file in self and None not in read_blocks(self._directories[:1], self._group, file)
