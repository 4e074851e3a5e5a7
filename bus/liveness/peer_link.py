"""A node's connections to one peer, and the acknowledgements that show them to work.

Peer frames travel one way, so their sender would not notice a stuck connection. The receiver
therefore acknowledges them on that connection, at most once per `ACK_S`.
"""

from __future__ import annotations

import asyncio
from collections.abc import Callable, Iterable, Sequence
from functools import partial

import zmq

from ..connections.loop_socket import SendOnly, SocketSet
from ..connections.reconnect import Connector, Create
from .watchdog import Watchdog

WANTS_ACKS = b" ack"
"""The end of every peer connection's routing id. Peers match it with the sender's hash."""

ACK = b"cA"
ACK_S = 1.0

PEER_RETRY_MAX_S = 0.25
"""A restarted peer must hear from us within its restart grace, or it counts us as unreachable."""


class ExpressLink:
    """A second DEALER to a peer, which is open for as long as the first.

    It cannot open on demand, because a handshake on a full link takes longer than the peer grace.
    """

    def __init__(self, owner: SocketSet, endpoint: str, create: Create) -> None:
        self._owner, self._endpoint, self._create = owner, endpoint, create
        self._socket: SendOnly | None = None
        self._watchdog = Watchdog(owner.loop, None, self.open, response_bytes_max=0)

    def open(self) -> None:
        """Replaces any earlier connection."""
        self.close()
        wrap = partial(SendOnly, self._owner, cause="unsolicited")
        try:
            connector = Connector(
                self._owner,
                self._endpoint,
                self._create,
                wrap,
                on_attempt=lambda *_: None,
                chooses_keys=False,
            )
        except zmq.ZMQError:
            self._owner.counters["no_descriptor"] += 1  # The next frame tries again.
            return
        assert isinstance(connector.socket, SendOnly)
        self._socket = connector.socket
        self._socket.expects = self._on_frame
        self._watchdog.watch(self._socket)

    def send(self, frames: Sequence[bytes]) -> bool:
        """Returns False if the connection is not open yet, or its queue is full."""
        if self._socket is None:
            self.open()
        if self._socket is None or not self._socket.connected:
            return False
        self._watchdog.on_sent(max(map(len, frames), default=0))
        return self._socket.send(*frames)

    def _on_frame(self, frame: bytes) -> bool:
        self._watchdog.on_received()
        return frame == ACK

    def close(self) -> None:
        self._watchdog.close()
        if self._socket is not None:
            self._socket.close()
            self._socket = None


class PeerLink:
    """Owns the DEALER and the SUB for one peer, and reconnects both if the DEALER is stuck."""

    def __init__(
        self, owner: SocketSet, dealer: Connector, subscriber: Connector, express: ExpressLink
    ) -> None:
        assert isinstance(dealer.socket, SendOnly)
        self.subscriber = subscriber.socket
        self.express = express
        self.endpoints = (dealer.endpoint, subscriber.endpoint)
        self.age_s = dealer.age_s
        self._owner, self._dealer, self._connectors = owner, dealer.socket, (dealer, subscriber)
        # Each acknowledgement comes before the first check, so a working link has none.
        self._watchdog = Watchdog(
            owner.loop, dealer.socket, self._on_silent, response_bytes_max=0, check_s=1.25 * ACK_S
        )
        dealer.socket.expects = self._on_frame

    def send(self, frames: Sequence[bytes]) -> bool:
        """Returns False if the frames were dropped."""
        if self._dealer.connected:  # otherwise the frames are dropped
            self._watchdog.on_sent(max(map(len, frames), default=0))
        return self._dealer.send(*frames)

    def _on_frame(self, frame: bytes) -> bool:
        if frame != ACK:
            return False
        self._watchdog.on_received()
        self._watchdog.close()
        return True

    def _on_silent(self) -> None:
        self._owner.counters["silent_connection"] += 1
        for connector in self._connectors:
            connector.drop()

    def close(self) -> None:
        self._watchdog.close()
        self.express.close()
        for connector in self._connectors:
            connector.socket.close()


class Acknowledger:
    """The receiving side. `send` takes a route and a frame."""

    def __init__(
        self, loop: asyncio.AbstractEventLoop, send: Callable[[bytes, bytes], object]
    ) -> None:
        self._loop, self._send = loop, send
        self._routes: dict[bytes, None] = {}
        self._timer: asyncio.TimerHandle | None = None

    def on_received(self, routes: Iterable[bytes]) -> None:
        for route in routes:
            self._routes[route] = None
        if self._timer is None:
            self._acknowledge()

    def _acknowledge(self) -> None:
        routes, self._routes = self._routes, {}
        self._timer = self._loop.call_later(ACK_S, self._acknowledge) if routes else None
        for route in routes:
            self._send(route, ACK)

    def close(self) -> None:
        if self._timer is not None:
            self._timer.cancel()
