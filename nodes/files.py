"""Portable flushing, and durable updates of small files."""

import errno
import fcntl
import os
from pathlib import Path

from .descriptors import with_descriptors


def sync_file(file: int) -> None:
    """Make a file durable. On macOS, `fsync` alone leaves the data in the drive's cache."""
    if hasattr(fcntl, "F_FULLFSYNC"):
        try:
            fcntl.fcntl(file, fcntl.F_FULLFSYNC)
            return
        except OSError as error:  # some file systems lack it; an I/O error must not be retried
            if error.errno not in (errno.ENOTSUP, errno.EINVAL, errno.ENOTTY):
                raise
    os.fsync(file)


def sync_data(file: int) -> None:
    """Like `sync_file`, but skips metadata such as timestamps where the system can."""
    if hasattr(os, "fdatasync") and not hasattr(fcntl, "F_FULLFSYNC"):
        os.fdatasync(file)
    else:
        sync_file(file)


def replace_file(path: Path, text: str) -> None:
    """Replace a small file atomically and durably."""
    temporary = path.with_name(f".{path.name}.new")
    with with_descriptors(open, temporary, "w", encoding="utf-8") as file:
        file.write(text)
        file.flush()
        sync_file(file.fileno())
    os.replace(temporary, path)
    sync_directory(path.parent)


def sync_directory(directory: Path) -> None:
    """Make changes to the directory's entries durable."""
    file = with_descriptors(os.open, directory, os.O_RDONLY | os.O_DIRECTORY)
    try:
        sync_file(file)
    finally:
        os.close(file)


def version_mismatch(path: Path, found: object, supported: int) -> str:
    """The error text for a file in a format this release does not know."""
    return (
        f"{path} has format version {found}, but this release reads version {supported}: "
        "use the release of coterie that wrote it, or a newer one"
    )
