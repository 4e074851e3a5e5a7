"""Streams point-in-time copies of a group's state to backup clients.

One leader serves a copy within one term, in order. After any interruption the client starts over,
so it never combines parts of two states.
"""

from __future__ import annotations

from collections.abc import Callable, Iterator
from typing import TypeAlias

from ..errors import Code
from ..plugin import ClientId, Failure, GroupId, Result
from .messages import StatePiece

PIECE_BYTES = 256 * 1024
"""Target size of a piece; its last stream item may exceed it."""

COPIES_MAX = 2
"""Concurrent copies per node. Each keeps superseded state in memory."""

IDLE_S = 10.0

_BUSY = Failure(Code.BUSY, f"{COPIES_MAX} backups are running on this node; retry later")
_GONE = Failure(Code.STALE_REQUEST, "the backup stream was interrupted; start it again")


Name: TypeAlias = tuple[GroupId, int, int]
"""Group, term and the client's id for the copy."""


class Copy:
    """The rest of a stream. `piece` is the number of the next one."""

    def __init__(self, name: Name, stream: Iterator[bytes]) -> None:
        self.name = name
        self.stream = stream
        self.piece = 0
        self.used_at = 0.0


class Copies:
    """The copies in progress, one per client. `begin` opens a group's snapshot stream."""

    def __init__(self, begin: Callable[[GroupId], Iterator[bytes]]) -> None:
        self._begin = begin
        self._copies: dict[ClientId, Copy] = {}

    def read(self, client: ClientId, name: Name, piece: int, now: float) -> Result:
        """Return the next piece. Call it only after a read round has confirmed our leadership."""
        if piece == 0:
            if client not in self._copies and len(self._copies) >= COPIES_MAX:
                return _BUSY
            self._copies[client] = Copy(name, self._begin(name[0]))
        copy = self._copies.get(client)
        if copy is None or (copy.name, copy.piece) != (name, piece):
            return _GONE
        copy.piece += 1
        copy.used_at = now
        items: list[bytes] = []
        size = 0
        for item in copy.stream:
            items.append(item)
            size += len(item)
            if size >= PIECE_BYTES:
                return StatePiece(b"".join(items), last=False)
        del self._copies[client]
        return StatePiece(b"".join(items), last=True)

    def forget_idle(self, now: float) -> None:
        for client in [c for c, copy in self._copies.items() if now >= copy.used_at + IDLE_S]:
            del self._copies[client]
