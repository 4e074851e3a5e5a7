"""A client's second connection to a node, for small frames that must not wait behind its bulk.

It opens with its first frame and closes soon after the last, so most clients never have one.
"""

from __future__ import annotations

import secrets
from functools import partial

import zmq

from .connections.loop_socket import LoopSocket, SocketSet
from .connections.reconnect import Connector
from .frame import EXPRESS_ROUTE, PEER_FRAME_BYTES
from .routes import Way, suffix_for
from .timers import Timer, call_later
from .zeromq.options import RawContext, RawSocket, new_socket

IDLE_S = 10.0
"""A connection that has had no response for this long is unused or stuck."""

OUTBOX_MESSAGES = 16


class ExpressConnections:
    """Nodes send no notifications to them."""

    def __init__(self, owner: SocketSet, context: RawContext) -> None:
        self.sockets: dict[str, LoopSocket] = {}
        self._timers: dict[str, Timer] = {}
        self._owner, self._context = owner, context

    def send(self, endpoint: str, way: Way, frame: bytes) -> None:
        if endpoint not in self.sockets:
            create = partial(self._new_socket, *way)
            wrap = partial(LoopSocket, self._owner, prefixed=False, outbox=OUTBOX_MESSAGES)
            try:
                connector = Connector(self._owner, way[0], create, wrap, on_attempt=lambda *_: None)
            except zmq.ZMQError:
                self._owner.counters["no_descriptor"] += 1  # The next frame tries again.
                return
            self.sockets[endpoint] = connector.socket
            self.keep_open(endpoint)
        self.sockets[endpoint].send(frame)

    def keep_open(self, endpoint: str) -> None:
        if endpoint in self._timers:
            self._timers[endpoint].cancel()
        self._timers[endpoint] = call_later(self._owner.loop, IDLE_S, partial(self.close, endpoint))

    def close(self, endpoint: str) -> None:
        if endpoint in self.sockets:
            self._timers.pop(endpoint).cancel()
            self.sockets.pop(endpoint).close()

    def _new_socket(self, address: str, node: str) -> RawSocket:
        raw = new_socket(self._context, zmq.DEALER, address, max_bytes=PEER_FRAME_BYTES)
        raw.set(zmq.ROUTING_ID, EXPRESS_ROUTE + secrets.token_bytes(16) + suffix_for(node))
        return raw
