"""Durable updates of small files."""

import os
from pathlib import Path


def replace_file(path: Path, text: str) -> None:
    """Replace a small file atomically and durably."""
    temporary = path.with_name(f".{path.name}.new")
    with open(temporary, "w", encoding="utf-8") as file:
        file.write(text)
        file.flush()
        os.fsync(file.fileno())
    os.replace(temporary, path)
    sync_directory(path.parent)


def sync_directory(directory: Path) -> None:
    """Make changes to the directory's entries durable."""
    file = os.open(directory, os.O_RDONLY | os.O_DIRECTORY)
    try:
        os.fsync(file)
    finally:
        os.close(file)


def version_mismatch(path: Path, found: object, supported: int) -> str:
    """The error text for a file in a format this release does not know."""
    return (
        f"{path} has format version {found}, but this release reads version {supported}: "
        "use the release of coterie that wrote it, or a newer one"
    )
