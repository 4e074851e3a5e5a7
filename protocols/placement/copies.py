"""Streams point-in-time copies of a group's state to backup clients.

One leader serves a copy within one term, in order. After any interruption the client starts over,
so it never combines parts of two states. The latest piece may be requested again, in case its
response was lost, unless it ended the stream. A stream begins with the group's body files, which
are pinned meanwhile. A piece is empty while the next blocks are being read or repaired.
"""

from __future__ import annotations

from collections import deque
from collections.abc import Iterator
from typing import TypeAlias

import msgspec

from ..errors import Code
from ..plugin import ClientId, Failure, GroupId, Result
from ..plugin_hosting.faults import PluginError
from ..replica.body_files import BackupPiece, Blocks, BodyFile, BodySource
from .groups import Groups
from .messages import StatePiece

PIECE_BYTES = 256 * 1024
"""Target size of a piece; its last stream item may exceed it."""

COPIES_MAX = 2
"""Concurrent copies per node. Each keeps superseded state in memory."""

IDLE_S = 10.0

READ_BYTES, READ_AHEAD = 1 << 20, 3
"""The size of one read of a body file, and how many may wait to be sent."""

UNREADABLE_S = 30.0
"""How long a copy waits for one read of a body file, including its repair."""

_BUSY = Failure(Code.BUSY, f"{COPIES_MAX} backups are running on this node; retry later")
_PREPARING = Failure(Code.BUSY, "the leader is reading a plugin's data from disk; retry later")
_GONE = Failure(Code.STALE_REQUEST, "the backup stream was interrupted; start it again")


Name: TypeAlias = tuple[GroupId, int, int]
"""Group, term and the client's id for the copy."""


class BodyChunks:
    """Reads a group's body files ahead of the stream."""

    def __init__(self, source: BodySource, group: GroupId, files: list[BodyFile]) -> None:
        self._source = source
        self._group = group
        self._files = deque(files)
        self._first = 0
        """The next block to read in the first file."""
        self._reading = self._closed = False
        self.unreadable: BodyFile | None = None
        """The file of the latest read, if that failed."""
        self.ready: deque[bytes] = deque()
        self._unpin = source.pin(group, files)

    def __iter__(self) -> Iterator[bytes]:
        """Must not be advanced while `waits` is true."""
        while self._files or self.ready:
            yield self.ready.popleft()

    @property
    def waits(self) -> bool:
        return bool(self._files) and not self.ready

    def read(self) -> None:
        if self._files and not (self._reading or self._closed) and len(self.ready) < READ_AHEAD:
            self._reading = True
            file, first = self._files[0], self._first
            self._source.read(self._group, file, first, file.stop(first, READ_BYTES), self._on_read)

    def _on_read(self, blocks: Blocks | None) -> None:
        self._reading = False
        if blocks is None or None in blocks:
            self.unreadable = self._files[0]
            return  # the client's next request tries again
        self.unreadable = None
        file, data = self._files[0], b"".join(filter(None, blocks))
        self.ready.append(msgspec.msgpack.encode(BackupPiece(file.number, file.size, data)))
        self._first += len(blocks)
        if self._first == file.count:
            self._files.popleft()
            self._first = 0
        self.read()

    def close(self) -> None:
        self._closed = True
        self._unpin()


class Copy:
    """The rest of a stream. `piece` is the number of the next one, and `latest` the one before."""

    def __init__(self, name: Name, groups: Groups, source: BodySource, now: float) -> None:
        self.name = name
        self.bodies = BodyChunks(source, name[0], source.files(name[0]))
        self._stream = groups.state(name[0], self.bodies)
        self.piece = 0
        self.latest: StatePiece | None = None
        self.used_at = self.advanced_at = now

    def take(self, now: float) -> StatePiece:
        self.piece += 1
        self.used_at = now
        items: list[bytes] = []
        size = 0
        while size < PIECE_BYTES and not self.bodies.waits:
            item = next(self._stream, None)
            if item is None:
                return StatePiece(b"".join(items), last=True)
            items.append(item)
            size += len(item)
            self.advanced_at = now
        self.bodies.read()
        return StatePiece(b"".join(items), last=False)


class Copies:
    """The copies in progress, one per client."""

    def __init__(self, groups: Groups, bodies: BodySource) -> None:
        self._groups = groups
        self._bodies = bodies
        self._copies: dict[ClientId, Copy] = {}

    def read(self, client: ClientId, name: Name, piece: int, now: float) -> Result:
        """Return the next piece. Call it only after a read round has confirmed our leadership."""
        try:
            return self._read(client, name, piece, now)
        except PluginError:  # The next attempt gets the plugin's journal instead.
            if client in self._copies:
                self._close(client)
            return _GONE if piece else _PREPARING  # A client only restarts a copy that has begun.

    def _read(self, client: ClientId, name: Name, piece: int, now: float) -> Result:
        if piece == 0:
            if not self._groups.can_snapshot(name[0]):
                text = f"a plugin does not work on the leader of group {name[0]}"
                return Failure(Code.BUSY, f"{text}; fix it, or run 'coterie upgrade finish'")
            if not self._groups.prepare_snapshot(name[0]):
                return _PREPARING
            if client in self._copies:
                self._close(client)
            elif len(self._copies) >= COPIES_MAX:
                return _BUSY
            self._copies[client] = Copy(name, self._groups, self._bodies, now)
        copy = self._copies.get(client)
        if copy is None or copy.name != name:
            return _GONE
        if piece == copy.piece - 1 and copy.latest is not None:
            copy.used_at = now
            return copy.latest
        if piece != copy.piece:
            return _GONE
        taken = copy.latest = copy.take(now)
        unreadable = copy.bodies.unreadable
        if unreadable is not None and unreadable not in self._bodies.files(name[0]):
            self._close(client)  # nobody will repair it, and a new copy does not need it
            return _GONE
        if now > copy.advanced_at + UNREADABLE_S:
            self._close(client)
            text = (
                f"the leader of group {name[0]} cannot read a file of message bodies, and no other"
                " replica has supplied it; see 'coterie status' and the leader's log"
            )
            return Failure(Code.CORRUPT_LOG, text)
        if taken.last:
            self._close(client)
        return taken

    def forget_idle(self, now: float) -> None:
        for client in [c for c, copy in self._copies.items() if now >= copy.used_at + IDLE_S]:
            self._close(client)

    def _close(self, client: ClientId) -> None:
        self._copies.pop(client).bodies.close()
