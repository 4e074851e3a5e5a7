"""A node as ever, on a disk that notes what was not synced yet.

Run in place of `coterie node`, with the same flags. A process that is killed loses nothing that it
wrote, for the system still has it; a machine that loses its power does. So before each write the
disk notes, in a file beside the node's directory, what stood there, and forgets it when the sync
has returned. When the power is to be lost, the node is killed and what was noted is put back
(`damage.py`): sector by sector as it was or as it was to become.

The law: the note is there before the write, and goes after the sync: what is put back was promised
to nobody.

A sync takes `SYNC_S` longer than it does, as on a disk: in memory it would take no time, and a loss
of power would never find anything that is not synced.

`COTERIE_CHAOS_FORGETS=N` makes it a disk that lies: the last N syncs did not happen. Then what was
promised is lost, and the check of the histories must see it.
"""

from __future__ import annotations

import os
import struct
import sys
import threading
import time
from collections import deque
from pathlib import Path
from typing import NamedTuple

import msgspec

from ....nodes.storage import data_directory as storage
from ....nodes.storage.disk import FileDisk

FORGETS = "COTERIE_CHAOS_FORGETS"
WRITE, APPEND = "write", "append"
SYNC_S = 0.002
_LENGTH = struct.Struct("<Q")


class Note(NamedTuple):
    """What stood in a file: `before` at `offset`, shortened by `zeros` at its end, or, before an
    append, nothing beyond `offset`."""

    kind: str
    name: str
    offset: int
    before: bytes = b""
    zeros: int = 0


def notes_of(directory: Path) -> Path:
    """The notes for a directory `…/node1/log` stand in `…/node1.log.unsynced`: beside the node's
    own, which may be a file system of its own that is full."""
    return directory.parent.parent / f"{directory.parent.name}.{directory.name}.unsynced"


def read_notes(path: Path) -> list[Note]:
    """The notes, in the order of the writes."""
    try:
        content = path.read_bytes()
    except FileNotFoundError:
        return []
    if len(content) < _LENGTH.size:
        return []
    length = _LENGTH.unpack_from(content)[0]
    body = content[_LENGTH.size : _LENGTH.size + length]
    return msgspec.msgpack.decode(body, type=list[Note]) if body else []


class NotedDisk(FileDisk):
    """The real disk, noting what is not synced. Some threads may use it at once."""

    def __init__(
        self,
        directory: str | os.PathLike[str],
        *,
        reserve_bytes: int = 16 << 20,
        hold: bool = True,
    ) -> None:
        super().__init__(directory, reserve_bytes=reserve_bytes, hold=hold)
        path = notes_of(Path(directory).absolute())
        # What an earlier process did not sync is not synced by its end.
        self._notes = read_notes(path)
        self._forgotten: deque[list[Note]] = deque(maxlen=int(os.environ.get(FORGETS, "0")))
        self._file_of_notes = os.open(path, os.O_RDWR | os.O_CREAT | os.O_CLOEXEC, 0o600)
        self._noting = threading.Lock()

    def write(self, name: str, offset: int, data: bytes) -> None:
        before = self.read_at(name, offset, len(data))
        kept = before.rstrip(b"\0")
        self._note(Note(WRITE, name, offset, kept, len(before) - len(kept)))
        super().write(name, offset, data)

    def append(self, name: str, data: bytes) -> None:
        size = (self.directory / name).stat().st_size
        self._note(Note(APPEND, name, size))
        super().append(name, data)

    def sync(self, name: str) -> None:
        with self._noting:
            synced = [note for note in self._notes if note.name == name]
        time.sleep(SYNC_S)
        super().sync(name)
        with self._noting:
            self._notes = [note for note in self._notes if note not in synced]
            if self._forgotten.maxlen and synced:
                self._forgotten.append(synced)
            self._keep()

    def rename(self, name: str, to: str) -> None:
        super().rename(name, to)
        self._forget(name)

    def remove(self, name: str) -> None:
        super().remove(name)
        self._forget(name)

    def close(self) -> None:
        super().close()
        if self._file_of_notes >= 0:
            os.close(self._file_of_notes)
            self._file_of_notes = -1

    def _note(self, note: Note) -> None:
        with self._noting:
            self._notes.append(note)
            self._keep()

    def _forget(self, name: str) -> None:
        """The file is gone, or has another name and is synced."""
        with self._noting:
            self._notes = [note for note in self._notes if note.name != name]
            for notes in self._forgotten:
                notes[:] = [note for note in notes if note.name != name]
            self._keep()

    def _keep(self) -> None:
        forgotten = [note for notes in self._forgotten for note in notes]
        body = msgspec.msgpack.encode([*forgotten, *self._notes])
        # In one call: the signal that kills a process finds it done or not begun.
        os.pwrite(self._file_of_notes, _LENGTH.pack(len(body)) + body, 0)


def main() -> None:
    """`coterie node …` on such a disk."""
    # The one place at which a node takes its disk from; `FileDisk` has no other user there.
    setattr(storage, FileDisk.__name__, NotedDisk)
    from ....nodes.cli.commands import node

    node.main(args=sys.argv[1:], prog_name="coterie node")


if __name__ == "__main__":
    main()
