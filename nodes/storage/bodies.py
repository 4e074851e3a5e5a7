"""The directory of body files, named `<group>-<number>-<size>.bodies`.

A file gets its name only when it is durable, and never changes. Its checksums are in the
replicated state, so nothing is read or verified here (`protocols/replica/body_files.py`).
"""

from __future__ import annotations

import contextlib
import errno
from collections.abc import Iterator

from ...protocols.replica.body_files import FileName, FileTask, ReadFile, ReadRanges, WriteFile
from .disk import Disk, DiskFull, disk_error
from .room import require_room

BODIES = "bodies"
"""The name of this directory, within the data directory."""

_SUFFIX, _UNFINISHED = ".bodies", "bodies.unfinished"

PAGE_BYTES = 4096


def file_name(name: FileName) -> str:
    return f"{name.group}-{name.number}-{name.size}{_SUFFIX}"


def parse_name(text: str) -> FileName | None:
    """Parse a body file's name. Returns None for other files."""
    try:
        group, number, size = map(int, text.removesuffix(_SUFFIX).split("-"))
    except ValueError:
        return None
    name = FileName(group, number, size)
    return name if file_name(name) == text else None


class BodyStore:
    """The files. Every call blocks; `OSError` passes through."""

    def __init__(self, disk: Disk) -> None:
        self._disk = disk

    def open(self) -> list[FileName]:
        """At startup, delete an unfinished file and list the others."""
        self._remove(_UNFINISHED)
        return [name for name in map(parse_name, self._disk.names()) if name is not None]

    def run(self, task: FileTask) -> bytes | list[bytes] | bool | None:
        """Carry out a task. A write that finds no space raises `DiskFull`."""
        if isinstance(task, ReadFile):
            return self.read(task.name, task.offset, task.length)
        if isinstance(task, ReadRanges):
            return [self.read(task.name, offset, length) or b"" for offset, length in task.ranges]
        if isinstance(task, WriteFile):
            self.write(task.name, task.data)
            return True
        for name in task.names:
            self.remove(name)
        return None

    def write(self, name: FileName, data: bytes) -> None:
        try:
            require_room(self._disk, len(data))
            self._disk.create(_UNFINISHED, 0)
            self._disk.append(_UNFINISHED, data)
            self._disk.sync(_UNFINISHED)
            self._disk.rename(_UNFINISHED, file_name(name))
        except OSError as error:
            failure = disk_error("writing message bodies", error)
            if isinstance(failure, DiskFull):
                self._remove(_UNFINISHED)
                failure.snapshot_bytes = len(data)
            raise failure from error

    def read(self, name: FileName, offset: int, length: int) -> bytes | None:
        """Return None if there is no such file. An unreadable page reads as zeros, so that it
        costs only the blocks that it touches."""
        try:
            data = self._read(name, offset, length) or b""
            return data + b"".join(self._pages(name, offset + len(data), offset + length))
        except FileNotFoundError:
            return None

    def _pages(self, name: FileName, start: int, end: int) -> Iterator[bytes]:
        while start < end:
            length = min(end - start, PAGE_BYTES - start % PAGE_BYTES)
            page = self._read(name, start, length)
            if page == b"":
                return  # the file is truncated
            yield (page or b"").ljust(length, b"\0")
            start += length

    def _read(self, name: FileName, offset: int, length: int) -> bytes | None:
        try:
            return self._disk.read_at(file_name(name), offset, length)
        except OSError as error:
            if error.errno != errno.EIO:
                raise
            return None

    def remove(self, name: FileName) -> None:
        self._remove(file_name(name))

    def _remove(self, name: str) -> None:
        with contextlib.suppress(FileNotFoundError):
            self._disk.remove(name)
