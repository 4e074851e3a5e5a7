"""Damages the files of a stopped node: power loss, bit flips and truncation."""

from __future__ import annotations

import os
import random
from pathlib import Path

import msgspec

from .node import APPEND, UndoRecord, read_undo_log, undo_log_path

SECTOR = 512
DIRECTORIES = ("log", "snapshots", "bodies")
BODIES_CHANCE = 0.6
"""How often damage goes to a body file, if the node has one."""


class Lost(msgspec.Struct):
    """How many bytes were unsynced at a power loss, and how many of them were lost."""

    unsynced: int = 0
    lost: int = 0


def power_off(node: Path, source: random.Random, *, torn: bool = True) -> Lost:
    """Undo the node's unsynced writes: all of them, or with `torn` a random subset of sectors."""
    lost = Lost()
    for name in DIRECTORIES:
        directory = node / name
        path = undo_log_path(directory)
        # Vary how far the disk had got.
        chance = source.choice((1.0, 0.5, source.random())) if torn else 1.0
        for note in reversed(read_undo_log(path)):
            if (directory / note.name).exists():
                _put_back(directory / note.name, note, source, chance, lost)
        path.unlink(missing_ok=True)
    # Make the next start look like a reboot.
    (node / "boot").unlink(missing_ok=True)
    return lost


def _put_back(
    path: Path, note: UndoRecord, source: random.Random, chance: float, lost: Lost
) -> None:
    with open(path, "r+b") as file:
        if note.kind == APPEND:
            size = file.seek(0, os.SEEK_END)
            kept = note.offset + int((size - note.offset) * (1 - chance) * source.random())
            lost.unsynced += size - note.offset
            lost.lost += size - kept
            file.truncate(kept)
            return
        before = note.before + bytes(note.zeros)
        end = note.offset + len(before)
        at = note.offset
        while at < end:
            stop = min(at - at % SECTOR + SECTOR, end)
            lost.unsynced += stop - at
            if source.random() < chance:
                file.seek(at)
                file.write(before[at - note.offset : stop - note.offset])
                lost.lost += stop - at
            at = stop


def flip(node: Path, source: random.Random, damaged: set[str]) -> str:
    """Flip one to three bits in a WAL segment, snapshot or body file, and describe where."""
    path = _victim(node, source, damaged)
    with open(path, "r+b") as file:
        content = file.read()
        end = len(content.rstrip(b"\0")) or len(content)
        places = sorted(source.randrange(end) for _ in range(source.randint(1, 3)))
        for place in places:
            file.seek(place)
            file.write(bytes([content[place] ^ 1 << source.randrange(8)]))
    return f"{path.parent.name}/{path.name} at {', '.join(map(str, places))}"


def truncate(node: Path, source: random.Random, damaged: set[str]) -> str:
    """Cut at least one byte off a WAL segment, snapshot or body file, and describe where."""
    path = _victim(node, source, damaged)
    content = path.read_bytes()
    end = len(content.rstrip(b"\0")) or len(content)
    place = source.randrange(end)
    os.truncate(path, place)
    return f"{path.parent.name}/{path.name} to {place} bytes"


def _victim(node: Path, source: random.Random, damaged: set[str]) -> Path:
    """`damaged` collects the names of body files. Each is chosen once in the whole cluster,
    because a node notices its damage only when it reads the file."""
    bodies = [path for path in sorted(node.glob("bodies/*.bodies")) if path.name not in damaged]
    if bodies and source.random() < BODIES_CHANCE:
        path = source.choice(bodies)
        damaged.add(path.name)
        return path
    files = [*(node / "log").glob("*.wal"), *(node / "snapshots").glob("*.snapshot")]
    # Skip preallocated segments, which hold no data.
    written = [path for path in sorted(files) if path.read_bytes().rstrip(b"\0")]
    return source.choice(written)
