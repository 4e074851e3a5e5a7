"""The sockets of a client: one DEALER for each node it speaks to, one SUB for each it listens to.

The law: a send never waits and never fails loudly. While an endpoint is not connected yet, a few
frames wait in an outbox and leave the moment it is; so the first request of a program costs no
retry. What does not fit is dropped, and the caller told: it repeats its requests anyway. What is
published comes or does not.
"""

from __future__ import annotations

import asyncio
import contextlib
from collections.abc import Callable, Mapping

import zmq

from .bundle import unbundle
from .frame import PEER_FRAME_BYTES
from .loop_socket import LoopSocket, RawContext, SocketSet, has_port
from .options import new_socket

OUTBOX_MESSAGES = 16
"""Messages that wait for a connection, for each endpoint."""

SUBSCRIPTIONS_QUEUED = 10_000
"""Changes of topics that wait for a node that is away. Later ones are lost, as hints may be."""

LINGER_MS = 500
"""How long a closed client still tries to send its last frames (the end of its session)."""


class ClientSockets(SocketSet):
    """All sockets of one client. Makes no context of its own: after a fork, make both anew."""

    def __init__(
        self,
        context: RawContext,
        loop: asyncio.AbstractEventLoop,
        on_readable: Callable[[], None],
    ) -> None:
        super().__init__(context, loop, on_readable)
        self._links: dict[str, LoopSocket] = {}
        self._publishers: dict[str, LoopSocket] = {}
        self._topics: dict[bytes, None] = {}

    @property
    def endpoints(self) -> list[str]:
        """The endpoints connected to, reachable or not."""
        return sorted(self._links)

    def connect(self, endpoint: str) -> None:
        """Connect to a node's clients endpoint and go on trying. Nothing if it is known already.

        Raises ValueError for what is no endpoint, `zmq.ZMQError` if no descriptor is left for it.
        """
        if endpoint in self._links:
            return
        if endpoint.startswith("tcp://") and not has_port(endpoint):
            raise ValueError(f"cannot connect to {endpoint!r}: it ends in no port from 1 to 65535")
        raw = new_socket(self._context, zmq.DEALER, endpoint, max_bytes=PEER_FRAME_BYTES)
        try:
            raw.connect(endpoint)
        except zmq.ZMQError as error:
            raw.close(0)
            raise ValueError(f"cannot connect to {endpoint!r}: {error}") from error
        self._links[endpoint] = LoopSocket(self, raw, prefixed=False, outbox=OUTBOX_MESSAGES)

    def disconnect(self, endpoint: str) -> None:
        """Close the connection to a node; sends what ZeroMQ holds for up to 500 ms. Idempotent."""
        link = self._links.pop(endpoint, None)
        if link is not None:
            link.close(LINGER_MS)

    def send(self, endpoint: str, *frames: bytes) -> bool:
        """Send, or keep until connected; False if dropped (outbox full, not connected to).

        True promises nothing: frames are lost with a connection.
        """
        link = self._links.get(endpoint)
        if link is None:
            self.counters["send_unreachable"] += 1
            return False
        return link.send(*frames)

    def connected(self, endpoint: str) -> bool:
        """True if the endpoint is connected and takes frames now."""
        link = self._links.get(endpoint)
        return link is not None and link.writable

    def receive(self, limit: int) -> list[tuple[str, bytes]]:
        """(endpoint, frame) of up to `limit` messages, from all endpoints in turn."""
        self._announced = False
        parts = _in_turn(self._links, limit)
        return [(endpoint, frame) for endpoint, _, part in parts for frame in unbundle(part)]

    def listen(self, publishers: Mapping[str, None], topics: Mapping[bytes, None]) -> None:
        """Subscribe to exactly these topics (to all that begin so) at exactly these publish
        endpoints. What is published before a connection stands is lost; it is tried for ever.
        An endpoint that is none is as one where nobody publishes."""
        wanted: Mapping[str, None] = publishers if topics else {}
        if topics == self._topics and wanted.keys() == self._publishers.keys():
            return
        for endpoint in [known for known in self._publishers if known not in wanted]:
            self._publishers.pop(endpoint).close()
        ended = [topic for topic in self._topics if topic not in topics]
        begun = [topic for topic in topics if topic not in self._topics]
        for link in self._publishers.values():
            for topic in ended:
                link.raw.set(zmq.UNSUBSCRIBE, topic)
            for topic in begun:
                link.raw.set(zmq.SUBSCRIBE, topic)
            link.unseen = True
        self._topics = dict.fromkeys(topics)
        for endpoint in wanted:
            if endpoint not in self._publishers:
                self._listen_to(endpoint)
        self.touch()

    def _listen_to(self, endpoint: str) -> None:
        try:
            raw = new_socket(
                self._context, zmq.SUB, endpoint,
                max_bytes=PEER_FRAME_BYTES, send_queue=SUBSCRIPTIONS_QUEUED, receive_queue=10_000,
            )  # fmt: skip
        except zmq.ZMQError:
            return  # no descriptor is left: it is tried again at the end of the next turn
        for topic in self._topics:
            raw.set(zmq.SUBSCRIBE, topic)
        with contextlib.suppress(zmq.ZMQError):
            raw.connect(endpoint)
        self._publishers[endpoint] = LoopSocket(self, raw, prefixed=True)

    def receive_published(self, limit: int) -> list[tuple[bytes, bytes]]:
        """Up to `limit` (topic, frame), from all publishers in turn."""
        self._announced = False
        return [(topic, frame) for _, topic, frame in _in_turn(self._publishers, limit)]

    def close(self) -> None:
        """Close every socket; the context's `term()` waits up to 500 ms for their last frames."""
        for endpoint in self.endpoints:
            self.disconnect(endpoint)
        super().close()


def _in_turn(links: dict[str, LoopSocket], limit: int) -> list[tuple[str, bytes, bytes]]:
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
