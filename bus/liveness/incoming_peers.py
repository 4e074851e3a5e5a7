"""The connections that peers have opened to this node.

A node that changes its key closes every connection to it, but not those that it opened. These show
its peers that it is still running.
"""

from __future__ import annotations

import hashlib
import secrets
from time import monotonic
from typing import NamedTuple

from ..connections.loop_socket import LoopSocket
from .peer_link import WANTS_ACKS

RECIPIENT = b"to "
_RANDOM_BYTES = 16
_SENDER_BYTES = 8


def route_to(node: str) -> bytes:
    """The start of the routing ids of all connections to `node`."""
    return RECIPIENT + node.encode()[:200] + b" "


def new_route(sender: str, node: str) -> bytes:
    return route_to(node) + secrets.token_bytes(_RANDOM_BYTES) + _route_from(sender)


def _route_from(sender: str) -> bytes:
    """A hash, because two names may not fit into a routing id."""
    return hashlib.blake2b(sender.encode(), digest_size=_SENDER_BYTES).digest() + WANTS_ACKS


class _Connection(NamedTuple):
    routing_id: bytes
    descriptor: int
    number: int | None
    first_frame_at: float


class IncomingPeers:
    """`routing_id` is the part of a route before its key."""

    def __init__(self, router: LoopSocket, routing_id: slice) -> None:
        self._router = router
        self._routing_id = routing_id
        self._connections: dict[bytes, _Connection] = {}
        router.known_routes = self._connections
        router.on_new_route = self._on_new_route

    def _on_new_route(self, route: bytes, descriptor: int, address: str) -> None:
        monitor = self._router.monitor
        monitor.update()
        for closed in [old for old, one in self._connections.items() if not self._is_open(one)]:
            del self._connections[closed]
        number = monitor.connection(descriptor)
        self._connections[route] = _Connection(
            route[self._routing_id], descriptor, number, monotonic()
        )

    def disconnect(self, route: bytes) -> None:
        connection = self._connections.get(route)
        if connection is not None and connection.number is not None:
            self._router.monitor.disconnect(connection.descriptor, connection.number)

    def _is_open(self, connection: _Connection) -> bool:
        number = self._router.monitor.connection(connection.descriptor)
        return number is not None and number == connection.number

    def descriptors(self) -> dict[bytes, int]:
        """The descriptor of each open route."""
        return {r: one.descriptor for r, one in self._connections.items() if self._is_open(one)}

    def descriptor(self, route: bytes) -> int | None:
        """None if the route's connection has closed."""
        connection = self._connections.get(route)
        return connection.descriptor if connection and self._is_open(connection) else None

    def ages_s(self, sender: str) -> list[float]:
        """How long each of a peer's connections has been open."""
        end = _route_from(sender)
        return [
            monotonic() - connection.first_frame_at
            for connection in self._connections.values()
            if connection.routing_id.endswith(end) and self._is_open(connection)
        ]
