"""File operations and disk errors.

Writes are durable only after `sync`. Creating, renaming and removing are durable on return. A
failed write or sync is never retried, because the kernel may drop the data and then report success
(Rebello et al., "Can Applications Recover from fsync Failures?", USENIX ATC 2020). The one
exception is a write refused for lack of space, which drops nothing. Opening a file waits for a free
descriptor (see `descriptors.py`).
"""

from __future__ import annotations

import errno
import fcntl
import os
from pathlib import Path
from typing import Protocol

from ...bus.zeromq.exhaustion import is_exhaustion
from ...protocols.errors import Code
from ..descriptors import with_descriptors
from ..files import sync_data, sync_directory, sync_file

MIB = 1 << 20
_BLOCK = bytes(MIB)
_LOCK, _RESERVE = "lock", "reserve"

RETRY_FULL_S = 0.5
"""The interval between attempts on a full disk."""


class DiskError(Exception):
    """A disk operation, described by `operation`, failed."""

    code = Code.DISK_FAILED

    def __init__(self, operation: str, cause: OSError) -> None:
        super().__init__(f"{operation}: {cause.strerror or cause}. {self.advice}")
        self.operation = operation

    advice = ""


class DiskFailed(DiskError):
    """A read, write or sync failed. The node must end; it must not try again."""

    advice = (
        "The node stops, because writes may have been lost: check the disk, then start the "
        "node again; if its log does not open, replace its data directory by an empty one"
    )


class DiskFull(DiskError):
    """The disk is full. `room` is the number of bytes the log can still take."""

    code = Code.DISK_FULL
    advice = "Free some space on the disk of the data directory"
    snapshot_bytes = 0
    """The size that a snapshot had reached when it failed."""

    def __init__(self, operation: str, cause: OSError, room: int = 0) -> None:
        super().__init__(operation, cause)
        self.room = room


class NoDescriptor(DiskError):
    """A file could not be opened, outside a running node. The disk is not at fault."""

    advice = "Raise the limit of open files (ulimit -n) and try again"


class DirectoryInUse(Exception):
    """Another process holds the directory. `pid` is its id, 0 if it is not known."""

    def __init__(self, directory: Path, pid: int) -> None:
        holder = f"process {pid}" if pid else "another process"
        super().__init__(
            f"{directory} is in use by {holder}: stop that node first, or give this one a "
            "directory of its own"
        )
        self.directory = directory
        self.pid = pid


def disk_error(operation: str, cause: OSError) -> DiskError:
    """Convert an OSError to a typed error."""
    if cause.errno in (errno.ENOSPC, errno.EDQUOT, errno.EFBIG):
        return DiskFull(operation, cause)
    if is_exhaustion(cause):
        return NoDescriptor(operation, cause)
    return DiskFailed(operation, cause)


class Disk(Protocol):
    """What the log and the snapshots need of a disk. Every call blocks; errors are OSError.

    One thread writes and syncs a file; `create`, `remove` and `read_at` may run in another one at
    the same time, on other files.
    """

    def create(self, name: str, size: int) -> None:
        """Make a file of `size` zeros, on disk when this returns. It must not exist."""
        ...

    def write(self, name: str, offset: int, data: bytes) -> None:
        """Overwrite a part of a file; durable after the next `sync` of it."""
        ...

    def append(self, name: str, data: bytes) -> None:
        """Append to a file; durable after the next `sync`."""
        ...

    def sync(self, name: str) -> None: ...

    def refresh(self, name: str) -> None:
        """Sync a file and evict it from the page cache, which after a failed sync may hold clean
        pages that never reached the disk."""
        ...

    def rename(self, name: str, to: str) -> None:
        """Rename durably, replacing `to`."""
        ...

    def read_at(self, name: str, offset: int, size: int) -> bytes:
        """A part of a file, of at most 1 GiB; shorter if the file ends before."""
        ...

    def read(self, name: str) -> bytes: ...

    def names(self) -> list[str]: ...

    def has_room(self, size: int) -> bool: ...

    def reserved_bytes(self) -> int: ...

    def remove(self, name: str) -> None:
        """Remove durably."""
        ...


class FileDisk:
    """A real directory with mode 0700, locked against other processes if `hold` is set.

    `reserve_bytes` are preallocated for `release_reserve` to free when the disk fills up. Raises
    `DirectoryInUse`.
    """

    def __init__(
        self,
        directory: str | os.PathLike[str],
        *,
        reserve_bytes: int = 16 * MIB,
        hold: bool = True,
    ) -> None:
        self.directory = Path(directory)
        self.directory.mkdir(mode=0o700, parents=True, exist_ok=True)
        self.directory.chmod(0o700)
        self._files: dict[str, int] = {}
        self._reserve_bytes = reserve_bytes
        self._lock = self._hold() if hold else -1
        try:
            sync_directory(self.directory.parent)
            try:
                self._set_aside(reserve_bytes)
            except OSError as error:  # run without a reserve; the log detects a full disk itself
                if not isinstance(disk_error("reserve", error), DiskFull):
                    raise
        except BaseException:
            self.close()
            raise

    def create(self, name: str, size: int) -> None:
        self._check_space(size)
        # Write real zeros. With fallocate, the first write to each block would update metadata and
        # make fdatasync cost a second write.
        path = self.directory / name
        file = with_descriptors(os.open, path, os.O_RDWR | os.O_CREAT | os.O_EXCL, 0o600)
        try:
            for start in range(0, size, MIB):
                _write(file, start, _BLOCK[: size - start])
                sync_data(file)  # in steps, so that concurrent WAL syncs do not stall
            sync_file(file)
            sync_directory(self.directory)
        except BaseException:
            os.close(file)
            path.unlink()
            raise
        self._files[name] = file

    def write(self, name: str, offset: int, data: bytes) -> None:
        _write(self._file(name), offset, data)

    def append(self, name: str, data: bytes) -> None:
        file = self._file(name)
        _write(file, os.fstat(file).st_size, data)

    def sync(self, name: str) -> None:
        sync_data(self._file(name))

    def refresh(self, name: str) -> None:
        file = self._file(name)
        sync_data(file)
        if hasattr(os, "posix_fadvise"):
            os.posix_fadvise(file, 0, 0, os.POSIX_FADV_DONTNEED)

    def rename(self, name: str, to: str) -> None:
        for old in (name, to):
            file = self._files.pop(old, None)
            if file is not None:
                os.close(file)
        os.replace(self.directory / name, self.directory / to)
        sync_directory(self.directory)

    def read_at(self, name: str, offset: int, size: int) -> bytes:
        # A descriptor of its own: another thread may remove the file meanwhile.
        file = with_descriptors(os.open, self.directory / name, os.O_RDONLY)
        try:
            return os.pread(file, size, offset)
        finally:
            os.close(file)

    def read(self, name: str) -> bytes:
        return with_descriptors((self.directory / name).read_bytes)

    def names(self) -> list[str]:
        return sorted(set(with_descriptors(os.listdir, self.directory)) - {_LOCK, _RESERVE})

    def remove(self, name: str) -> None:
        file = self._files.pop(name, None)
        if file is not None:
            os.close(file)
        (self.directory / name).unlink()
        sync_directory(self.directory)

    def reserved_bytes(self) -> int:
        return self._reserve_bytes if (self.directory / _RESERVE).exists() else 0

    def release_reserve(self) -> bool:
        """Free the reserved space. Returns False if there is none."""
        try:
            self.remove(_RESERVE)
        except FileNotFoundError:
            return False
        return True

    def restore_reserve(self) -> None:
        """Take back the space that `release_reserve` freed. Raises OSError."""
        self._set_aside(self._reserve_bytes)

    def close(self) -> None:
        """Close the files and unlock the directory. Idempotent."""
        while self._files:
            os.close(self._files.popitem()[1])
        if self._lock >= 0:
            os.close(self._lock)
            self._lock = -1

    def _hold(self) -> int:
        lock = with_descriptors(os.open, self.directory / _LOCK, os.O_RDWR | os.O_CREAT, 0o600)
        try:
            fcntl.flock(lock, fcntl.LOCK_EX | fcntl.LOCK_NB)
        except BlockingIOError:
            pid = os.pread(lock, 32, 0).strip()
            os.close(lock)
            raise DirectoryInUse(self.directory, int(pid) if pid.isdigit() else 0) from None
        except BaseException:
            os.close(lock)
            raise
        os.ftruncate(lock, 0)
        os.pwrite(lock, b"%d\n" % os.getpid(), 0)
        return lock

    def _set_aside(self, size: int) -> None:
        path = self.directory / _RESERVE
        if not size or (path.exists() and path.stat().st_size >= size):
            return  # a smaller file is left over from a crash
        self._check_space(size)
        file = with_descriptors(os.open, path, os.O_RDWR | os.O_CREAT, 0o600)
        try:
            if not hasattr(os, "posix_fallocate"):
                for start in range(0, size, MIB):
                    _write(file, start, _BLOCK[: size - start])
            else:
                os.posix_fallocate(file, 0, size)
        except OSError:
            path.unlink()
            raise
        finally:
            os.close(file)

    def has_room(self, size: int) -> bool:
        """Whether so many bytes are free. True if the file system does not tell."""
        stats = os.statvfs(self.directory)
        return not stats.f_blocks or size <= _writable_blocks(stats) * stats.f_frsize

    def _check_space(self, size: int) -> None:
        """Fail early, so that retries do not keep taking the last free blocks from others."""
        if not self.has_room(size):
            raise OSError(errno.ENOSPC, os.strerror(errno.ENOSPC))

    def _file(self, name: str) -> int:
        file = self._files.get(name)
        if file is None:
            file = self._files[name] = with_descriptors(os.open, self.directory / name, os.O_RDWR)
        return file


def _writable_blocks(stats: os.statvfs_result) -> int:
    if os.geteuid():
        return stats.f_bavail
    # ext4 reports 2 % of its blocks, up to 4,096, as free although root cannot use them.
    return max(stats.f_bavail, stats.f_bfree - min(stats.f_blocks // 50, 4096))


def _write(file: int, offset: int, data: bytes) -> None:
    written = os.pwrite(file, data, offset)
    while written < len(data):
        written += os.pwrite(file, data[written:], offset + written)
