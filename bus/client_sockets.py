"""A client's sockets: a DEALER per node, and a SUB per node it subscribes to. A node that cannot
be reached gets a second DEALER, to a relay (`relay/fallback.py`).

Sending never blocks or raises. A small outbox holds frames until the connection is up, so the first
request needs no retry. Overflow is dropped and reported to the caller.
"""

from __future__ import annotations

import asyncio
from collections.abc import Callable, Mapping
from functools import partial

import zmq

from .bundle import unbundle
from .connections.loop_socket import LoopSocket, SocketSet, has_port
from .connections.reconnect import Connector, out_of_descriptors
from .frame import PEER_FRAME_BYTES
from .liveness.watchdog import SILENCE_S, Watchdog
from .relay.fallback import Directory, Fallback, NoRelays
from .routes import named_route
from .security.credentials import Credentials
from .security.keys import KeySource
from .timers import call_later
from .zeromq import descriptors
from .zeromq.options import RawContext, RawSocket, new_socket

SILENT_SHARE, PATIENCE_MIN = 0.35, 0.5
"""The watchdog waits this share of the session's TTL, with a patience between the minimum and 1.
A quiet session renews after a third of its TTL, and also needs time to find a relay."""

OUTBOX_MESSAGES = 16
"""Messages that wait for a connection, for each endpoint."""

SUBSCRIPTIONS_QUEUED = 10_000
"""Subscription changes queued for an unreachable node. Further ones are lost."""

SUBSCRIBE_BELOW = 2 / 3
"""No subscription starts once this part of the process's descriptors is in use. Requests need the
rest, and publications only save time."""

LINGER_MS = 500
"""How long a closed client still tries to send its last frames (the end of its session)."""

REFUSAL_WAIT_S = 1.0
"""How long a refusal waits for nodes that have neither accepted nor failed the connection."""


class ClientSockets(SocketSet):
    """All sockets of one client. After a fork, recreate both this and the context."""

    def __init__(
        self,
        context: RawContext,
        loop: asyncio.AbstractEventLoop,
        on_readable: Callable[[], None],
        keys: KeySource | None = None,
        on_refused: Callable[[str], None] = lambda _: None,
        on_disconnected: Callable[[str], None] = lambda _: None,
        probe: Callable[[str], None] = lambda _: None,
        on_connected: Callable[[str], None] = lambda _: None,
        directory: Directory | None = None,
    ) -> None:
        """`on_refused` gets the cause when a node refuses the keys and no other is connected.
        `probe` must send a request to an endpoint that has been silent (see `watchdog.py`)."""
        super().__init__(context, loop, on_readable, Credentials(context, keys))
        self.name = ""
        """Shown by the nodes that are connected after it is set."""
        self.secure = self.credentials.secure
        self._on_refused = on_refused
        self._on_disconnected = on_disconnected
        self._on_connected = on_connected
        self._probe = probe
        self._watchdogs: dict[str, Watchdog] = {}
        self._connectors: dict[str, Connector] = {}
        self._attempts: dict[str, bool] = {}
        self._links: dict[str, LoopSocket] = {}
        self._publishers: dict[str, LoopSocket] = {}
        self._subscribers: dict[str, Connector] = {}
        """What keeps each of `_publishers` connected."""
        self._directory = directory or NoRelays()
        self._fallback = Fallback(
            self, self._links, self._directory, self._new_dealer, probe, self._on_relayed
        )
        self.relay_of = self._fallback.relay_of
        self._invalid: set[str] = set()
        """Publishers whose endpoint ZeroMQ rejected, or for which descriptors were short."""
        self._topics: dict[bytes, None] = {}

    @property
    def endpoints(self) -> list[str]:
        """The endpoints connected to, reachable or not."""
        return sorted(self._links)

    def connect(self, endpoint: str) -> None:
        """Connect to a node and keep reconnecting. Idempotent.

        Raises ValueError for an invalid endpoint, `zmq.ZMQError` when out of file descriptors.
        """
        if endpoint in self._links:
            return
        if endpoint.startswith("tcp://") and not has_port(endpoint):
            raise ValueError(f"cannot connect to {endpoint!r}: it ends in no port from 1 to 65535")
        create = partial(self._new_dealer, endpoint)
        wrap = partial(LoopSocket, self, prefixed=False, outbox=OUTBOX_MESSAGES)
        try:
            connector = Connector(self, endpoint, create, wrap)
        except zmq.ZMQError as error:
            if out_of_descriptors(error):
                raise
            raise ValueError(f"cannot connect to {endpoint!r}: {error}") from error
        self._links[endpoint] = link = connector.socket
        self._connectors[endpoint] = connector
        on_silent, probe = partial(self._on_silent, connector), partial(self._probe, endpoint)
        patience = SILENT_SHARE * self._directory.session_ttl_s() / SILENCE_S
        patience = min(max(patience, PATIENCE_MIN), 1.0)
        self._watchdogs[endpoint] = Watchdog(self.loop, link, on_silent, probe, patience=patience)
        self._fallback.on_first_dial(endpoint)

    def connect_relayed(self, endpoint: str) -> None:
        """As `connect`, for an endpoint that is no address, but only stands for a node."""
        self._fallback.on_first_dial(endpoint)

    def _new_dealer(self, endpoint: str, node: str = "") -> RawSocket:
        raw = new_socket(self._context, zmq.DEALER, endpoint, max_bytes=PEER_FRAME_BYTES)
        raw.set(zmq.ROUTING_ID, named_route(self.name, node))
        return raw

    def _on_silent(self, connector: Connector) -> None:
        """Other connections are likely to go through the same proxy. So drop those that are
        silent too, and the SUBs, which cannot tell."""
        self.counters["silent_connection"] += 1
        silent = [self._connectors[e] for e, one in self._watchdogs.items() if one.is_silent()]
        for each in (connector, *silent, *self._subscribers.values()):
            each.drop()

    def on_attempt(self, endpoint: str, connected: bool) -> None:
        if endpoint in self._links:
            if self._attempts.get(endpoint) and not connected:
                self._on_disconnected(endpoint)
            self._attempts[endpoint] = connected
            if connected:
                self._fallback.end(endpoint)
                self._on_connected(endpoint)
            if self.credentials.refusals:
                undecided = len(self._attempts) < len(self._links)
                call_later(self.loop, REFUSAL_WAIT_S if undecided else 0, self._report_refusal)

    def _on_relayed(self, endpoint: str, connected: bool) -> None:
        if not connected:
            self._on_disconnected(endpoint)
            return
        if direct := self._links.get(endpoint):
            for frames in direct.take_outbox():
                self._fallback.send(endpoint, frames)
        self._on_connected(endpoint)

    def _report_refusal(self) -> None:
        causes = [text for e, text in self.credentials.refusals.items() if e in self._links]
        if causes and not any(self._attempts.values()):
            self._on_refused(causes[0])

    def disconnect(self, endpoint: str) -> None:
        """Close the connection to a node; sends what ZeroMQ holds for up to 500 ms. Idempotent."""
        link = self._links.pop(endpoint, None)
        self._attempts.pop(endpoint, None)
        self._fallback.end(endpoint)
        if link is not None:
            self._watchdogs.pop(endpoint).close()
            del self._connectors[endpoint]
            link.close(LINGER_MS)

    def send(self, endpoint: str, *frames: bytes) -> bool:
        """Send or queue frames. Returns False if they were dropped; True is no delivery promise."""
        link = self._links.get(endpoint)
        if link is None or not link.connected:
            if endpoint in self.relay_of:
                return self._fallback.send(endpoint, frames)
            self._fallback.on_unsent(endpoint)
        if link is None:
            self.counters["send_unreachable"] += 1
            return False
        self._watchdogs[endpoint].on_sent(max(map(len, frames), default=0))
        return link.send(*frames)

    def connected(self, endpoint: str) -> bool:
        """True if the endpoint is connected and takes frames now."""
        link = self._links.get(endpoint)
        return link is not None and link.writable

    def receive(self, limit: int) -> list[tuple[str, bytes]]:
        """(endpoint, frame) pairs from up to `limit` messages, read round-robin."""
        self._announced = False
        parts = _round_robin(self._links, limit)
        for endpoint, _, _ in parts:
            self._watchdogs[endpoint].on_received()
        if self._fallback.links:
            relayed = _round_robin(self._fallback.links, limit)
            parts += [part for part in relayed if self._fallback.on_received(part[0], part[2])]
        return [(endpoint, frame) for endpoint, _, part in parts for frame in unbundle(part)]

    def listen(self, publishers: Mapping[str, None], topics: Mapping[bytes, None]) -> None:
        """Set the publishers and topic prefixes to subscribe to. Frames published before a
        connection is up are lost. An invalid endpoint acts as a silent one."""
        if self.credentials.keys is not None:
            return  # with keys, only nodes subscribe
        wanted: Mapping[str, None] = publishers if topics else {}
        if self._invalid:
            self._invalid.intersection_update(wanted)
            wanted = {endpoint: None for endpoint in wanted if endpoint not in self._invalid}
        if topics == self._topics and wanted.keys() == self._publishers.keys():
            return
        for endpoint in [known for known in self._publishers if known not in wanted]:
            self._publishers.pop(endpoint).close()
            del self._subscribers[endpoint]
        ended = [topic for topic in self._topics if topic not in topics]
        begun = [topic for topic in topics if topic not in self._topics]
        for link in self._publishers.values():
            for topic in ended:
                link.raw.set(zmq.UNSUBSCRIBE, topic)
            for topic in begun:
                link.raw.set(zmq.SUBSCRIBE, topic)
            link.needs_poll = True
        self._topics = dict.fromkeys(topics)
        for endpoint in wanted:
            if endpoint not in self._publishers:
                self._listen_to(endpoint)
        self.touch()

    def _listen_to(self, endpoint: str) -> None:
        if descriptors.lowest_free() >= SUBSCRIBE_BELOW * descriptors.limit():
            self._invalid.add(endpoint)
            return

        def create() -> RawSocket:
            raw = new_socket(
                self._context, zmq.SUB, endpoint,
                max_bytes=PEER_FRAME_BYTES, send_queue=SUBSCRIPTIONS_QUEUED, receive_queue=10_000,
            )  # fmt: skip
            for topic in self._topics:
                raw.set(zmq.SUBSCRIBE, topic)
            return raw

        wrap = partial(LoopSocket, self, prefixed=True)
        try:
            self._subscribers[endpoint] = connector = Connector(self, endpoint, create, wrap)
            self._publishers[endpoint] = connector.socket
        except zmq.ZMQError as error:
            if not out_of_descriptors(error):  # otherwise retried in the next turn
                self._invalid.add(endpoint)

    def receive_published(self, limit: int) -> list[tuple[bytes, bytes]]:
        """Up to `limit` (topic, frame), from all publishers in turn."""
        self._announced = False
        return [(topic, frame) for _, topic, frame in _round_robin(self._publishers, limit)]

    def close(self) -> None:
        """Close every socket; the context's `term()` waits up to 500 ms for their last frames."""
        self._fallback.close(LINGER_MS)
        for endpoint in self.endpoints:
            self.disconnect(endpoint)
        super().close()


def _round_robin(links: dict[str, LoopSocket], limit: int) -> list[tuple[str, bytes, bytes]]:
    """Up to `limit` (endpoint, topic or b"", frame); the next call begins with another socket."""
    frames: list[tuple[str, bytes, bytes]] = []
    for endpoint in list(links):
        received = links[endpoint].receive(limit - len(frames))
        if received:
            links[endpoint] = links.pop(endpoint)
            frames.extend((endpoint, prefix, frame) for prefix, frame in received)
        if len(frames) >= limit:
            break
    return frames
