"""A client's sockets: a DEALER per node, and a SUB per node it subscribes to. A node that cannot
be reached gets a second DEALER, to a relay (`relay/node_link.py`).

Sending never blocks or raises. A small outbox holds frames until the connection is up, so the first
request needs no retry. Overflow is dropped and reported to the caller.
"""

from __future__ import annotations

import asyncio
from collections.abc import Callable, Mapping
from functools import partial
from typing import TypeVar

import zmq

from .bundle import unbundle
from .connections.loop_socket import LoopSocket, SocketSet, has_port
from .connections.reconnect import Connector, out_of_descriptors
from .express import ExpressConnections
from .frame import PEER_FRAME_BYTES
from .relay.messages import FLOWING
from .relay.node_link import Directory, LinkContext, NodeLink, NoRelays
from .routes import named_route
from .security.credentials import Credentials
from .security.keys import KeySource
from .timers import call_later
from .zeromq import descriptors, resolver
from .zeromq.options import RawContext, RawSocket, new_socket

Source = TypeVar("Source", LoopSocket, NodeLink)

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
        self.on_unreachable: Callable[[str], None] = lambda _: None
        """Gets an endpoint whose first connection failed, with no other address or key to try."""
        self._on_refused = on_refused
        self._attempts: dict[str, bool] = {}
        self._links: dict[str, NodeLink] = {}
        self._publishers: dict[str, LoopSocket] = {}
        self._subscribers: dict[str, Connector] = {}
        """What keeps each of `_publishers` connected."""
        self.relay_of: dict[str, str] = {}
        """The relay's address for each endpoint that is relayed now. Other threads may read it,
        also after `close`."""
        self.express = ExpressConnections(self, context)
        self._link_context = LinkContext(
            sockets=self,
            directory=directory or NoRelays(),
            links=self._links,
            relay_of=self.relay_of,
            new_dealer=self._new_dealer,
            probe=probe,
            on_connected=on_connected,
            on_disconnected=on_disconnected,
            on_stuck=self._on_stuck,
            on_silent=self._on_silent,
        )
        self._invalid: set[str] = set()
        """Publishers whose endpoint ZeroMQ rejected, or for which descriptors were short."""
        self._topics: dict[bytes, None] = {}

    @property
    def endpoints(self) -> list[str]:
        """The endpoints connected to, reachable or not."""
        return sorted(endpoint for endpoint, link in self._links.items() if link.direct)

    def connect(self, endpoint: str) -> None:
        """Connect to a node and keep reconnecting. Idempotent.

        Raises ValueError for an invalid endpoint, `zmq.ZMQError` when out of file descriptors.
        """
        if endpoint in self._links:
            return
        if endpoint.startswith("tcp://") and not has_port(endpoint):
            raise ValueError(f"cannot connect to {endpoint!r}: it ends in no port from 1 to 65535")
        try:
            self._links[endpoint] = NodeLink(self._link_context, endpoint, is_address=True)
        except zmq.ZMQError as error:
            if out_of_descriptors(error):
                raise
            raise ValueError(f"cannot connect to {endpoint!r}: {error}") from error

    def connect_relayed(self, endpoint: str) -> None:
        """As `connect`, for an endpoint that is no address, but only stands for a node."""
        if endpoint not in self._links:
            self._links[endpoint] = NodeLink(self._link_context, endpoint, is_address=False)

    def _new_dealer(self, endpoint: str, node: str) -> RawSocket:
        raw = new_socket(self._context, zmq.DEALER, endpoint, max_bytes=PEER_FRAME_BYTES)
        raw.set(zmq.ROUTING_ID, named_route(self.name, node))
        return raw

    def on_one_way(self, endpoint: str) -> None:
        """Replace a connection that brings notifications but no responses, unless a proxy or a
        relay may still be passing on a large frame."""
        link = self._links.get(endpoint)
        if link is not None and not link.watchdog.is_in_transit():
            self._on_silent(link)

    def _on_silent(self, link: NodeLink) -> None:
        """Other connections are likely to go through the same proxy. So drop those that are
        silent too."""
        self._on_stuck()
        for each in [link, *(one for one in self._links.values() if one.watchdog.is_silent())]:
            each.drop()

    def _on_stuck(self) -> None:
        """The SUBs may be stuck too, and cannot tell."""
        self.counters["silent_connection"] += 1
        for subscriber in self._subscribers.values():
            subscriber.drop()

    def on_attempt(self, endpoint: str, connected: bool) -> None:
        if endpoint in self._links:
            if not connected and endpoint not in self._attempts:
                has_other_address = len(resolver.addresses(endpoint)) > 1
                if not has_other_address and not self.credentials.has_failed(endpoint):
                    self.on_unreachable(endpoint)
            self._attempts[endpoint] = connected
            if self.credentials.refusals:
                undecided = len(self._attempts) < len(self.endpoints)
                call_later(self.loop, REFUSAL_WAIT_S if undecided else 0, self._report_refusal)

    def _report_refusal(self) -> None:
        causes = [text for e, text in self.credentials.refusals.items() if e in self._links]
        if causes and not any(self._attempts.values()):
            self._on_refused(causes[0])

    def disconnect(self, endpoint: str) -> None:
        """Close the connection to a node; sends what ZeroMQ holds for up to 500 ms. Idempotent."""
        link = self._links.pop(endpoint, None)
        self._attempts.pop(endpoint, None)
        self.relay_of.pop(endpoint, None)
        if link is not None:
            link.close(LINGER_MS)

    def send(self, endpoint: str, *frames: bytes) -> bool:
        """Send or queue frames. Returns False if they were dropped; True is no delivery promise."""
        link = self._links.get(endpoint)
        if link is None:
            self.counters["send_unreachable"] += 1
            return False
        return link.send(frames)

    def send_express(self, endpoint: str, frame: bytes) -> None:
        """Send on a second connection, which takes the same way as the first."""
        link = self._links.get(endpoint)
        if link is not None and link.socket is not None:
            node = self._link_context.directory.name_of(endpoint) or ""
            self.express.send(endpoint, (self.relay_of.get(endpoint, endpoint), node), frame)

    def receive_express(self, limit: int) -> list[tuple[str, bytes]]:
        frames = []
        for endpoint, _, part in _round_robin(self.express.sockets, limit):
            self.express.keep_open(endpoint)
            frames += [(endpoint, frame) for frame in unbundle(part)]
        return frames

    def bytes_moved(self, endpoint: str) -> int:
        """See `Watchdog.bytes_moved`."""
        link = self._links.get(endpoint)
        return 0 if link is None else link.watchdog.bytes_moved()

    def bytes_uploaded(self, endpoint: str) -> int:
        """See `Watchdog.bytes_uploaded`."""
        link = self._links.get(endpoint)
        return 0 if link is None else link.watchdog.bytes_uploaded()

    def connected(self, endpoint: str) -> bool:
        """True if the endpoint is connected and takes frames now."""
        link = self._links.get(endpoint)
        return link is not None and link.direct is not None and link.direct.socket.writable

    def receive(self, limit: int) -> list[tuple[str, bytes]]:
        """(endpoint, frame) pairs from up to `limit` messages, read round-robin."""
        self._announced = False
        parts = _round_robin(self._links, limit)
        frames = []
        for endpoint, _, part in parts:
            if part == FLOWING:
                self._links[endpoint].watchdog.on_relay_progress()
            else:
                for frame in unbundle(part):
                    frames.append((endpoint, frame))
        return frames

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
        while self._links:
            self._links.popitem()[1].close(LINGER_MS)
        for endpoint in list(self.express.sockets):
            self.express.close(endpoint)
        super().close()


def _round_robin(links: dict[str, Source], limit: int) -> list[tuple[str, bytes, bytes]]:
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
