"""Counts the requests of each connected client, for the dashboard."""

from __future__ import annotations

from collections.abc import Callable
from dataclasses import dataclass

from ...bus.node_sockets import NodeSockets
from ...protocols.session.messages import ConnectedClient
from ...protocols.users.messages import User

RATE_S = 1.0
"""A rate covers the time since the previous listing, and at least this long."""

CLOSED_MAX = 4_096

ADMIN_PLUGINS = ("session", "placement", "users")
"""A connection that uses only these, without a name or a session, is an operator's command."""


@dataclass(slots=True)
class _Connection:
    address: str
    counted_since: float
    client: int = 0
    operations: int = 0
    per_s: float | None = None


class ClientTracker:
    """`identify` gives the client id under which a route's requests run, and its user. The user is
    None without keys, or if it was removed. `on_connection` gets each new route."""

    def __init__(
        self,
        sockets: NodeSockets,
        clock: Callable[[], float],
        identify: Callable[[bytes, int], tuple[int, User | None]],
        on_connection: Callable[[bytes], None] = lambda route: None,
    ) -> None:
        self._sockets = sockets
        self._clock = clock
        self._identify = identify
        self._on_connection = on_connection
        self._connections: dict[bytes, _Connection] = {}
        self._closed: dict[bytes, str] = {}
        """The addresses of the latest closed connections, whose requests may still be running."""
        sockets.track_clients(self._on_opened, self._on_closed)

    def record(self, route: bytes, plugin: str, client: int, session: int, operations: int) -> None:
        if (connection := self._connections.get(route)) is not None:
            connection.operations += operations
            if not connection.client and (
                session or plugin not in ADMIN_PLUGINS or self._sockets.client_name(route)
            ):
                connection.client = client

    def address_of(self, route: bytes) -> str:
        """The client's IP address, or "" if its connection has been forgotten."""
        connection = self._connections.get(route)
        return connection.address if connection else self._closed.get(route, "")

    def describe(self, route: bytes | None) -> tuple[str, str] | None:
        """The client's name and IP address."""
        return None if route is None else (self._sockets.client_name(route), self.address_of(route))

    def rows(self) -> list[ConnectedClient]:
        """One row per connection. A client can have several."""
        now, rows = self._clock(), []
        for route, connection in self._connections.items():
            if connection.client and self._sockets.is_open(route):
                client, user = self._identify(route, connection.client)
                name, per_s = self._sockets.client_name(route), _rate(connection, now)
                rows.append(ConnectedClient(client, name, user.name if user else "", per_s))
        return rows

    def _on_opened(self, route: bytes, address: str) -> None:
        self._connections[route] = _Connection(address, self._clock())
        self._on_connection(route)

    def _on_closed(self, route: bytes) -> None:
        if (connection := self._connections.pop(route, None)) is not None:
            self._closed[route] = connection.address
            if len(self._closed) > CLOSED_MAX:
                del self._closed[next(iter(self._closed))]


def _rate(connection: _Connection, now: float) -> float:
    elapsed_s = now - connection.counted_since
    if elapsed_s >= RATE_S:
        connection.per_s = connection.operations / elapsed_s
        connection.operations, connection.counted_since = 0, now
    return connection.operations / RATE_S if connection.per_s is None else connection.per_s
