"""The relay: passes frames between its clients and the members that their connections name.

A link opens with its first client. It is apart from the connection for peer frames, so that clients
cannot fill Raft's queue. Each end of a relayed connection sees the other end close.
Express connections share a second link, which the bulk in the first does not delay.
"""

from __future__ import annotations

import secrets
from collections.abc import Callable
from functools import partial

import zmq

from ..connections.loop_socket import LoopSocket, SocketSet
from ..connections.reconnect import Connector
from ..connections.route_table import RouteTable
from ..frame import DIRECT_ROUTE, EXPRESS_ROUTE, PEER_FRAME_BYTES
from ..limits.allowance import Allowance
from ..limits.send_limit import SMALL_BYTES, SendLimit
from ..liveness.incoming_peers import route_to
from ..liveness.peer_link import ACK, PEER_RETRY_MAX_S
from ..liveness.watchdog import Watchdog
from ..routes import suffix_for
from ..timers import monotonic
from ..zeromq.options import RawContext, RawSocket, new_socket
from .messages import CLOSED, FLOWING, LINK_ROUTE_END, OVERHEAD_BYTES, Envelope, decode, encode

QUEUED_MESSAGES = 10_000
"""For each link and direction. `SendLimit` bounds the large ones."""

RESPONSES_PER_CALL = 256

LATE_S = 0.1
"""A client that has waited this long is told whether the link makes progress."""


class Forwarder(SocketSet):
    """A node's links. Responses pass through without a turn of the node."""

    def __init__(
        self,
        context: RawContext,
        node: SocketSet,
        send_client: Callable[[bytes, bytes], object],
        unsent: Allowance | None,
    ) -> None:
        super().__init__(context, node.loop, self._pass_responses, node.credentials)
        self.counters = node.counters
        self.links: dict[bytes, Link] = {}
        """By the suffix of the routing ids that name the member, and that with `EXPRESS_ROUTE`."""
        self.send_client = send_client
        self.send_limit = SendLimit(self.counters, self._send, allowance=unsent)

    def add_member(self, node: str, endpoint: str, routes: RouteTable) -> None:
        for key in _keys_of(node):
            self.links[key] = Link(self, self._context, node, key, endpoint, routes)

    def remove_member(self, node: str) -> None:
        for key in _keys_of(node):
            if link := self.links.pop(key, None):
                link.close()

    def forward(self, suffix: bytes, route: bytes, frame: bytes) -> None:
        key = suffix + EXPRESS_ROUTE if route.startswith(EXPRESS_ROUTE) else suffix
        self.links[key].forward(route, frame)

    def on_client_closed(self, route: bytes) -> None:
        for link in self.links.values():
            link.on_client_closed(route)

    def _send(self, key: bytes, message: bytes) -> bool:
        return self.links[key].send(message)

    def _pass_responses(self) -> None:
        self._announced = False
        for link in self.links.values():
            link.pass_responses()


def _keys_of(node: str) -> tuple[bytes, bytes]:
    return suffix_for(node), suffix_for(node) + EXPRESS_ROUTE


class Link:
    """The connection to one member, and the clients that use it."""

    def __init__(
        self,
        owner: Forwarder,
        context: RawContext,
        node: str,
        key: bytes,
        endpoint: str,
        routes: RouteTable,
    ) -> None:
        self.clients: dict[bytes, bytes] = {}
        """Each open route, with a first frame that waits for the link to come up, or b""."""
        self._owner, self._context, self._routes = owner, context, routes
        self._node, self._key, self._endpoint = node, key, endpoint
        self._waiting: dict[bytes, tuple[float, int]] = {}
        """For each client without a response: when it was last checked, and the bytes by then."""
        self._connection: tuple[Connector, Watchdog] | None = None
        self._is_up = False

    def forward(self, route: bytes, frame: bytes) -> None:
        is_open = self._routes.is_open(route)
        if is_open and route not in self.clients:
            self.clients[route] = b"" if self._is_up or len(frame) > SMALL_BYTES else frame
        if self._is_up:
            self._send(route, frame)
            if not is_open:  # The client's last frames are read after its connection has closed.
                self._report_closed(route)
            elif not route.startswith(DIRECT_ROUTE):
                self._report_progress(route)
        elif self._connection is None:
            self._open()

    def _report_progress(self, route: bytes) -> None:
        """Frames pass whole, so a client would take a full link for silence, and start over."""
        assert self._connection is not None
        now = monotonic()
        checked_at, before = self._waiting.setdefault(route, (now, 0))
        if now >= checked_at + LATE_S:
            moved = self._connection[1].bytes_moved()
            self._waiting[route] = (now, moved)
            if before and moved > before + SMALL_BYTES:
                self._owner.send_client(route, FLOWING)

    def on_client_closed(self, route: bytes) -> None:
        self._waiting.pop(route, None)
        if self.clients.pop(route, None) is not None and self._is_up:
            self._report_closed(route)

    def send(self, message: bytes) -> bool:
        assert self._connection is not None
        connector, watchdog = self._connection
        watchdog.on_sent(len(message))
        return connector.socket.send(message)

    def pass_responses(self) -> None:
        if self._connection is None:
            return
        connector, watchdog = self._connection
        for _, message in connector.socket.receive(RESPONSES_PER_CALL):
            watchdog.on_received()
            if message != ACK and (envelope := decode(message)) is not None:
                self._waiting.pop(envelope.route, None)
                self._owner.send_client(envelope.route, envelope.frame)

    def close(self) -> None:
        self._disconnect_clients()
        if self._connection is not None:
            connector, watchdog = self._connection
            watchdog.close()
            connector.socket.close()

    def _open(self) -> None:
        owner = self._owner
        wrap = partial(LoopSocket, owner, prefixed=False)
        try:
            connector = Connector(
                owner, self._endpoint, self._new_socket, wrap, PEER_RETRY_MAX_S, self._on_attempt
            )
        except zmq.ZMQError:
            owner.counters["no_descriptor"] += 1  # The next frame tries again.
        else:
            self._connection = connector, Watchdog(owner.loop, connector.socket, connector.drop)

    def _new_socket(self) -> RawSocket:
        raw = new_socket(
            self._context, zmq.DEALER, self._endpoint,
            max_bytes=PEER_FRAME_BYTES + OVERHEAD_BYTES, send_queue=QUEUED_MESSAGES,
        )  # fmt: skip
        raw.set(zmq.AFFINITY, 1)  # the clients' I/O thread
        raw.set(zmq.ROUTING_ID, route_to(self._node) + secrets.token_bytes(16) + LINK_ROUTE_END)
        return raw

    def _on_attempt(self, _endpoint: str, connected: bool) -> None:
        if connected:
            self._on_up()
        elif self._is_up:
            self._disconnect_clients()

    def _on_up(self) -> None:
        assert self._connection is not None
        self._is_up = True
        for descriptor in self._connection[0].socket.monitor.connections():
            self._owner.send_limit.on_route(self._key, descriptor)
        waiting, self.clients = self.clients, dict.fromkeys(self.clients, b"")
        for route, frame in waiting.items():
            if frame:
                self._send(route, frame)

    def _disconnect_clients(self) -> None:
        """A client recovers what it has missed when it sees its connection close."""
        self._is_up = False
        routes, self.clients = self.clients, {}
        for route in routes:
            self._routes.disconnect(route)

    def _report_closed(self, route: bytes) -> None:
        """If that cannot be sent, close the link. The member would keep the route for ever."""
        if not self._send(route, CLOSED):
            assert self._connection is not None
            self._connection[0].drop()

    def _send(self, route: bytes, frame: bytes) -> bool:
        envelope = Envelope(route, frame, self._routes.address_of(route))
        return self._owner.send_limit.send(self._key, encode(envelope))
