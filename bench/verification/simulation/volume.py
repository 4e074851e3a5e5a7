"""A file system of fixed size, which a node's log, snapshots and body files share."""

from __future__ import annotations

import errno
from collections.abc import Iterator
from contextlib import contextmanager
from typing import Protocol

from ....nodes.storage import room

RESERVE_BYTES = 64 * 1024
LOG_ROOM_BYTES = RESERVE_BYTES // 2
LOG_BYTES_PER_S = 2 << 20

SPEEDUP = 20
"""The log uses its budget this much sooner than a real one, so its chores come sooner too."""


@contextmanager
def scaled_log_room() -> Iterator[None]:
    """What a real node's files leave free for its log is more than a whole volume."""
    real = room.LOG_ROOM_BYTES
    room.LOG_ROOM_BYTES = LOG_ROOM_BYTES
    try:
        yield
    finally:
        room.LOG_ROOM_BYTES = real


class Directory(Protocol):
    def stored_bytes(self) -> int: ...


class Volume:
    """`taken` bytes belong to another program."""

    def __init__(self, capacity: int, directories: tuple[Directory, ...]) -> None:
        self.capacity = capacity
        self.taken = 0
        self._reserve = 0
        self._directories = directories

    @property
    def free(self) -> int:
        stored = sum(directory.stored_bytes() for directory in self._directories)
        # A crash can undo a removal whose space has been used since.
        return max(0, self.capacity - self.taken - self._reserve - stored)

    @property
    def has_reserve(self) -> bool:
        return self._reserve > 0

    def take_rest(self) -> None:
        self.taken += self.free

    def reserved_bytes(self) -> int:
        return self._reserve

    def release_reserve(self) -> None:
        self._reserve = 0

    def restore_reserve(self) -> None:
        if RESERVE_BYTES - self._reserve > self.free:
            raise OSError(errno.ENOSPC, "No space left on device")
        self._reserve = RESERVE_BYTES
