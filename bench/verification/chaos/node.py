"""`coterie node` on a disk that keeps an undo log of unsynced writes.

Killing a process loses no writes, since the kernel has them. To simulate a power loss, the node is
killed and `damage.py` applies the undo log. An undo record is written before the write and removed
after the sync, so acknowledged data is never undone.

Each sync is delayed by `SYNC_S`; on tmpfs a power loss would otherwise never find unsynced data.

`COTERIE_CHAOS_FORGETS=N` also undoes the last N syncs. That loses acknowledged data, which the
history checkers must detect.

With `--supports N` as its first arguments, the node supports cluster versions only up to N. Like a
release of that version, it drops a frame with a request that needs a later one.
"""

from __future__ import annotations

import os
import struct
import sys
import threading
import time
from collections import deque
from pathlib import Path
from typing import Any, NamedTuple

import msgspec

from ....bus.codec import Codec, Envelope, RequestFrame
from ....bus.frame import Malformed
from ....nodes.engine import assembly
from ....nodes.storage import data_directory as storage
from ....nodes.storage.disk import FileDisk
from ....protocols.versions import CLUSTER, unsupported

FORGETS = "COTERIE_CHAOS_FORGETS"
SUPPORTS = "--supports"
WRITE, APPEND = "write", "append"
SYNC_S = 0.002
_LENGTH = struct.Struct("<Q")


class UndoRecord(NamedTuple):
    """For a write, the old bytes at `offset`: `before` and then `zeros` zero bytes. For an append,
    `offset` is the old file size."""

    kind: str
    name: str
    offset: int
    before: bytes = b""
    zeros: int = 0


def undo_log_path(directory: Path) -> Path:
    """The undo log of `node1/log` is `node1.log.unsynced`. It is outside the node's file system,
    which may be full."""
    return directory.parent.parent / f"{directory.parent.name}.{directory.name}.unsynced"


def read_undo_log(path: Path) -> list[UndoRecord]:
    """Read an undo log, oldest write first."""
    try:
        content = path.read_bytes()
    except FileNotFoundError:
        return []
    if len(content) < _LENGTH.size:
        return []
    length = _LENGTH.unpack_from(content)[0]
    body = content[_LENGTH.size : _LENGTH.size + length]
    return msgspec.msgpack.decode(body, type=list[UndoRecord]) if body else []


class UndoLogDisk(FileDisk):
    """A `FileDisk` with an undo log. Thread-safe."""

    def __init__(
        self,
        directory: str | os.PathLike[str],
        *,
        reserve_bytes: int = 16 << 20,
        hold: bool = True,
    ) -> None:
        super().__init__(directory, reserve_bytes=reserve_bytes, hold=hold)
        path = undo_log_path(Path(directory).absolute())
        # Writes that an earlier process did not sync are still unsynced.
        self._notes = read_undo_log(path)
        self._forgotten: deque[list[UndoRecord]] = deque(maxlen=int(os.environ.get(FORGETS, "0")))
        self._file_of_notes = os.open(path, os.O_RDWR | os.O_CREAT | os.O_CLOEXEC, 0o600)
        self._noting = threading.Lock()

    def write(self, name: str, offset: int, data: bytes) -> None:
        before = self.read_at(name, offset, len(data))
        kept = before.rstrip(b"\0")
        self._note(UndoRecord(WRITE, name, offset, kept, len(before) - len(kept)))
        super().write(name, offset, data)

    def append(self, name: str, data: bytes) -> None:
        size = (self.directory / name).stat().st_size
        self._note(UndoRecord(APPEND, name, size))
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

    def _note(self, note: UndoRecord) -> None:
        with self._noting:
            self._notes.append(note)
            self._keep()

    def _forget(self, name: str) -> None:
        """Drop the records of a file that was removed, or synced and renamed."""
        with self._noting:
            self._notes = [note for note in self._notes if note.name != name]
            for notes in self._forgotten:
                notes[:] = [note for note in notes if note.name != name]
            self._keep()

    def _keep(self) -> None:
        forgotten = [note for notes in self._forgotten for note in notes]
        body = msgspec.msgpack.encode([*forgotten, *self._notes])
        # A single call, so that a kill cannot leave it half done.
        os.pwrite(self._file_of_notes, _LENGTH.pack(len(body)) + body, 0)


def stand_in_for(version: int) -> None:
    """Make this process's node act as a release of that cluster version."""
    vars(assembly)["CLUSTER_VERSION"] = version
    decode = Codec.decode

    def decode_known(*arguments: Any, **keywords: Any) -> tuple[str, int, Envelope]:
        plugin, cluster, envelope = decode(*arguments, **keywords)
        for operation in envelope.operations if isinstance(envelope, RequestFrame) else ():
            if failure := unsupported(plugin, operation, {CLUSTER: version}):
                raise Malformed("body", failure.text)
        return plugin, cluster, envelope

    setattr(Codec, decode.__name__, decode_known)


def main() -> None:
    # This module is the only place where a node creates its disks.
    setattr(storage, FileDisk.__name__, UndoLogDisk)
    from ....nodes.cli.commands import node

    arguments = sys.argv[1:]
    if arguments[0] == SUPPORTS:
        stand_in_for(int(arguments[1]))
        arguments = arguments[2:]
    node.main(args=arguments, prog_name="coterie node")


if __name__ == "__main__":
    main()
