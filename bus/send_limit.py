"""Bounds the bytes that wait in libzmq for a client that does not read.

libzmq limits only the number of messages, which suffices for small ones. For large ones, we compare
what was sent with what the other end has acknowledged. Only Linux has that count.
"""

from __future__ import annotations

import socket
import struct
import sys
from dataclasses import dataclass

from .descriptors import borrowed

BACKLOG_BYTES = 128 * 1024 * 1024
"""With more than this unacknowledged, a connection gets no further large message."""

_BYTES_ACKED = struct.Struct("=120xQ")  # tcpi_bytes_acked in struct tcp_info


@dataclass(slots=True)
class _Connection:
    """`backlog` was unacknowledged when the kernel's count was `acked`. Acknowledgements of small
    messages lower it too, so it errs on the low side."""

    descriptor: int
    backlog: int = 0
    acked: int = 0


class SendLimit:
    """Guards one ROUTER. It keeps one entry per descriptor."""

    def __init__(self) -> None:
        self._connections: dict[bytes, _Connection] = {}
        self._routes: dict[int, bytes] = {}

    def on_route(self, route: bytes, descriptor: int) -> None:
        self._connections.pop(self._routes.get(descriptor, b""), None)
        self._routes[descriptor] = route
        self._connections[route] = _Connection(descriptor)

    def has_room(self, route: bytes) -> bool:
        """Whether a large message may be sent."""
        connection = self._connections.get(route)
        if connection is None or (acked := _bytes_acked(connection.descriptor)) is None:
            return True
        connection.backlog = max(0, connection.backlog - abs(acked - connection.acked))
        connection.acked = acked
        return connection.backlog <= BACKLOG_BYTES

    def on_sent(self, route: bytes, size: int) -> None:
        """Count a large message that libzmq took. One that it refused is never acknowledged."""
        if (connection := self._connections.get(route)) is not None:
            connection.backlog += size


def _bytes_acked(descriptor: int) -> int | None:
    if sys.platform != "linux":
        return None
    try:
        with borrowed(descriptor) as tcp:
            info = tcp.getsockopt(socket.IPPROTO_TCP, socket.TCP_INFO, _BYTES_ACKED.size)
        return int(_BYTES_ACKED.unpack(info)[0])
    except (OSError, struct.error):
        return None
