"""Blocking request-response sockets, for use by one thread at a time.

Each has at most one request outstanding and is closed if that goes unanswered. No queue can fill
and no stale response can arrive, so they need none of the care in `monitor.py` and `reconnect.py`.
"""

from __future__ import annotations

import secrets
from collections.abc import Callable

import zmq
from zmq.backend import zmq_poll

from .connections.loop_socket import raw_send
from .frame import DIRECT_ROUTE, PEER_FRAME_BYTES
from .routes import Way, suffix_for
from .zeromq import resolver
from .zeromq.options import RawContext, RawSocket, connect, new_socket

_NOBLOCK, _POLLIN = int(zmq.NOBLOCK), int(zmq.POLLIN)


def dial(
    raw: RawSocket, way: Way, secure: Callable[[RawSocket, str], None], kind: bytes = DIRECT_ROUTE
) -> None:
    """Connect a socket that no event loop follows. Its routing id starts with `kind`, by default
    so that it gets no notifications. Raises `zmq.ZMQError`."""
    address, node = way
    secure(raw, address)
    raw.set(zmq.ROUTING_ID, kind + secrets.token_bytes(16) + suffix_for(node))
    raw.set(zmq.RECONNECT_IVL_MAX, 1_000)
    if not (addresses := resolver.addresses(address)):
        raise zmq.ZMQError(zmq.EHOSTUNREACH)
    connect(raw, addresses[0])


class DirectSockets:
    """A DEALER per node. Nodes send no notifications to them. Methods raise `zmq.ZMQError`."""

    def __init__(self) -> None:
        self.open: dict[str, RawSocket] = {}
        self.ways: dict[str, Way] = {}
        self._closed: dict[str, RawSocket] = {}
        """Kept so that their finalizers run on the thread that calls `connect`."""
        self.outstanding = 0
        """Call `close` before the next exchange if this is not 0."""

    def connect(
        self, context: RawContext, endpoint: str, way: Way, secure: Callable[[RawSocket, str], None]
    ) -> None:
        """Replaces an earlier connection for `endpoint`."""
        self.outstanding += 1  # in case this is interrupted
        self._closed.clear()
        if endpoint in self.open:
            self.open[endpoint].close(0)
        raw = new_socket(context, zmq.DEALER, way[0], max_bytes=PEER_FRAME_BYTES)
        self.open[endpoint] = raw
        dial(raw, way, secure)
        self.ways[endpoint] = way
        self.outstanding -= 1

    def send(self, endpoint: str, frame: bytes) -> None:
        self.outstanding += 1
        raw_send(self.open[endpoint], frame, _NOBLOCK)

    def receive(self, endpoint: str, timeout_ms: int) -> bytes:
        """Return the response, or b"" on timeout."""
        raw = self.open[endpoint]
        # Not RCVTIMEO, which starts again after every signal.
        if not zmq_poll([(raw, _POLLIN)], timeout_ms):
            return b""
        frame: bytes = raw.recv(_NOBLOCK)
        self.outstanding -= 1
        return frame

    def close(self) -> None:
        """Close all sockets. They may be connected again."""
        self.outstanding += 1  # in case this is interrupted
        for raw in self.open.values():
            raw.close(0)
        self._closed |= self.open
        self.open, self.ways, self.outstanding = {}, {}, 0
