"""What is done to the files of a node that does not run: power loss, flipped bits, cut files.

The law: a power loss takes only what was not synced, each sector for itself; damage is done to what
was, and never to more nodes than a cluster can lose.
"""

from __future__ import annotations

import os
import random
from pathlib import Path

import msgspec

from .node import APPEND, Note, notes_of, read_notes

SECTOR = 512
DIRECTORIES = ("log", "snapshots")


class Lost(msgspec.Struct):
    """What a power loss took: of `unsynced` bytes that were written, `lost` ones."""

    unsynced: int = 0
    lost: int = 0


def power_off(node: Path, source: random.Random, *, torn: bool = True) -> Lost:
    """Take from the directory of a node what was not synced; all of it unless `torn`, then each
    sector is as it was or as it was to become."""
    lost = Lost()
    for name in DIRECTORIES:
        directory = node / name
        path = notes_of(directory)
        # In one of three losses the disk had not begun, in one it was nearly done.
        chance = source.choice((1.0, 0.5, source.random())) if torn else 1.0
        for note in reversed(read_notes(path)):
            if (directory / note.name).exists():
                _put_back(directory / note.name, note, source, chance, lost)
        path.unlink(missing_ok=True)
    # Another boot of the machine: what was in memory only is gone.
    (node / "boot").unlink(missing_ok=True)
    return lost


def _put_back(path: Path, note: Note, source: random.Random, chance: float, lost: Lost) -> None:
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


def flip(node: Path, source: random.Random) -> str:
    """Flip one to three bits within what a log or snapshot of the node holds; where."""
    path = _victim(node, source)
    with open(path, "r+b") as file:
        content = file.read()
        end = len(content.rstrip(b"\0")) or len(content)
        places = sorted(source.randrange(end) for _ in range(source.randint(1, 3)))
        for place in places:
            file.seek(place)
            file.write(bytes([content[place] ^ 1 << source.randrange(8)]))
    return f"{path.parent.name}/{path.name} at {', '.join(map(str, places))}"


def truncate(node: Path, source: random.Random) -> str:
    """Cut off the end of a log's segment or a snapshot, at least the last byte of what it holds;
    where."""
    path = _victim(node, source)
    content = path.read_bytes()
    end = len(content.rstrip(b"\0")) or len(content)
    place = source.randrange(end)
    os.truncate(path, place)
    return f"{path.parent.name}/{path.name} to {place} bytes"


def _victim(node: Path, source: random.Random) -> Path:
    files = [*(node / "log").glob("*.wal"), *(node / "snapshots").glob("*.snapshot")]
    # A segment made ahead holds nothing yet, so damage there is damage to nothing.
    written = [path for path in sorted(files) if path.read_bytes().rstrip(b"\0")]
    return source.choice(written)
