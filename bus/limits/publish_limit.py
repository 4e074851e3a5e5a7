"""Disconnects subscribers that do not read, such as a suspended client.

libzmq limits their queues by messages, and one publication may have megabytes. It queues only what
the kernel does not take, so a connection that is writable has no backlog. A subscriber reconnects
by itself, and must cope with lost publications anyway.
"""

from __future__ import annotations

import select

from ..connections.loop_socket import LoopSocket, SocketSet
from .allowance import Allowance

CHECK_BYTES = 4 * 1024 * 1024
"""The connections are checked each time this much has been published, or a quarter of the limit."""

BACKLOG_BYTES = 64 * 1024 * 1024
"""A connection is closed if it stays full while this much is published. Subscribers share one copy
of a publication, so this bounds all of them together."""


class PublishLimit:
    """Guards one XPUB. Positions are counts of the bytes published so far."""

    def __init__(self, owner: SocketSet, guarded: LoopSocket, allowance: Allowance | None) -> None:
        self._backlog_bytes = BACKLOG_BYTES
        self._owner = owner
        self._socket = guarded
        self._position = 0
        self._checked_position = 0
        self._full_since: dict[int, int] = {}
        """By full connection, the position of the last check that did not find it full."""
        if allowance is not None:
            allowance.follow(self._on_limit)
            allowance.count(self._measure)

    def _on_limit(self, limit: int) -> None:
        self._backlog_bytes = limit

    def _measure(self) -> int:
        """The longest backlog of the connections that were full at the last check and still are."""
        if not self._full_since:
            return 0
        full = self._full_connections().values()
        since = [self._full_since[one] for one in full if one in self._full_since]
        return self._position - min(since, default=self._position)

    def on_published(self, size: int) -> None:
        self._position += size
        if self._position < self._checked_position + min(CHECK_BYTES, self._backlog_bytes // 4):
            return
        earlier = self._full_since
        self._full_since = {}
        for descriptor, connection in self._full_connections().items():
            since = earlier.get(connection, self._checked_position)
            if self._position - since < self._backlog_bytes:
                self._full_since[connection] = since
            else:
                self._socket.monitor.disconnect(descriptor, connection)
                self._owner.counters["send_full"] += 1
        self._checked_position = self._position

    def _full_connections(self) -> dict[int, int]:
        connections = dict(self._socket.monitor.connections())
        poller = select.poll()
        for descriptor in connections:
            poller.register(descriptor, select.POLLOUT)
        for descriptor, _ in poller.poll(0):
            del connections[descriptor]
        return connections
