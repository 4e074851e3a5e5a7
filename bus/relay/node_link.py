"""A client's connections to one node: at the node's endpoint, or else through a relay.

Silence may mean a slow node or a broken connection. So the client keeps its connection, and opens
another, a *candidate*. That takes over only if the node responds on it first.
`liveness/failover.py` decides when to open one. An address that has never worked gets one almost
at once. A new connection to the endpoint itself always replaces a relay.
"""

from __future__ import annotations

import math
import weakref
from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass
from functools import partial
from typing import Protocol

import zmq

from ..connections.loop_socket import LoopSocket, SocketSet
from ..connections.reconnect import Connector
from ..liveness import failover
from ..liveness.watchdog import Watchdog
from ..timers import Timer, call_later
from ..zeromq.options import RawSocket
from .messages import HELLO

FIRST_WAIT_S = 0.1
"""How long an address has for its first TCP connection."""

OUTBOX_MESSAGES = 16
"""Messages that wait for a connection, for each endpoint."""

HANDSHAKES = 3
"""A candidate needs the time of so many handshakes: its own, the relay's, and one for the echo."""

PATIENCE = 0.7
"""The watchdog's. It ends a stuck connection that no candidate has replaced, as with nodes that are
too old to relay. This is early enough for the default timeout."""


class Directory(Protocol):
    """What the client knows of the cluster."""

    def name_of(self, endpoint: str) -> str | None: ...
    def relays(self) -> Sequence[str]: ...
    def response_s(self) -> float: ...

    def time_left_s(self, endpoint: str) -> float:
        """How soon the client must hear from this endpoint. Infinite if it does not need it."""

    def transfer_left_s(self, endpoint: str) -> float:
        """As `time_left_s`, but one impatient call is no reason to give up a large frame."""

    def refresh(self) -> None:
        """Ask the nodes what they lead."""


class NoRelays:
    def name_of(self, endpoint: str) -> None:
        return None

    def relays(self) -> Sequence[str]:
        return ()

    def response_s(self) -> float:
        return 0.0

    def time_left_s(self, endpoint: str) -> float:
        return math.inf

    transfer_left_s = time_left_s

    def refresh(self) -> None:
        """There is nobody to ask."""


@dataclass(slots=True)
class LinkContext:
    """What the links of one client share."""

    sockets: SocketSet
    directory: Directory
    links: Mapping[str, NodeLink]
    relay_of: dict[str, str]
    new_dealer: Callable[[str, str], RawSocket]
    """Takes an address, and the node to name or ""."""
    probe: Callable[[str], None]
    on_connected: Callable[[str], None]
    on_disconnected: Callable[[str], None]
    on_stuck: Callable[[], None]
    """A candidate has replaced an open connection."""
    on_silent: Callable[[NodeLink], None]
    """The watchdog has given up."""
    handshake_s: float = 0.0
    """The fastest so far. Unlike a response time, it measures distance and not an outage."""


class NodeLink:
    """Sends on one connection at a time, and reports each change as a disconnect and a connect."""

    def __init__(self, context: LinkContext, endpoint: str, *, is_address: bool) -> None:
        """Raises `zmq.ZMQError` for an invalid address or when out of file descriptors."""
        self.endpoint = endpoint
        self.socket: LoopSocket | None = None
        """The connection in use, while there is one."""
        self.direct: Connector | None = None
        self._relayed: Connector | None = None
        self._candidates: list[Connector] = []
        self._context = context
        self._has_worked = False
        """Whether the endpoint itself ever had a connection."""
        self._addresses_tried = 0
        if is_address:
            self.direct = self._dial(endpoint, "")
        loop = context.sockets.loop
        self._failover = failover.Failover(loop, self._time_left_s, self._attempt)
        self.watchdog = Watchdog(
            loop,
            None,
            partial(context.on_silent, self),
            partial(context.probe, endpoint),
            patience=PATIENCE,
            check_s=failover.TICK_S,
            on_late=self._failover.start,
            time_left_s=partial(context.directory.transfer_left_s, endpoint),
        )
        self._first_wait: Timer | None = call_later(loop, FIRST_WAIT_S, self._after_first_wait)

    @property
    def is_direct(self) -> bool:
        return self.direct is not None and self.direct.socket is self.socket

    def send(self, frames: Sequence[bytes]) -> bool:
        if self._relayed is not None and self._is_reached_elsewhere():
            self._use(None)
            return False
        if self.socket is not None:
            self.watchdog.on_sent(max(map(len, frames), default=0))
            return self.socket.send(*frames)
        self._on_unconnected()
        if not (self._has_worked or self._candidates or self._first_wait):
            loop = self._context.sockets.loop
            self._first_wait = call_later(loop, FIRST_WAIT_S, self._after_first_wait)
        if self.direct is None:
            self._context.sockets.counters["send_unreachable"] += 1
            return False
        return self.direct.socket.send(*frames)

    def receive(self, limit: int) -> list[tuple[bytes, bytes]]:
        """As `LoopSocket.receive`. A connection that has closed may still have input."""
        parts = [] if self.direct is None else self.direct.socket.receive(limit)
        if self._relayed is not None:
            parts += self._relayed.socket.receive(limit)
        if parts and self.socket is not None:
            self.watchdog.on_received()
            self._failover.stop()
            self._close_candidates()
        for candidate in self._candidates:
            if candidate not in self._candidates:
                break  # Another has taken over.
            for part in candidate.socket.receive(limit):
                if part[1] != HELLO:
                    parts.append(part)
                elif candidate in self._candidates and candidate.socket.connected:
                    self._promote(candidate)
        return parts

    def drop(self) -> None:
        """Give up the connection in use, and make another."""
        if connector := self._relayed or self.direct:
            connector.drop()

    def close(self, linger_ms: int) -> None:
        if self._first_wait is not None:
            self._first_wait.cancel()
        self._failover.stop()
        self.watchdog.close()
        self._close_candidates()
        for connector in (self.direct, self._relayed):
            if connector is not None:
                connector.socket.close(linger_ms)

    # Finding a candidate

    def _after_first_wait(self) -> None:
        self._first_wait = None
        if self.direct is not None:
            monitor = self.direct.socket.monitor
            monitor.update()  # This process may have been too busy to see it connect.
            if monitor.connections():
                return
        if not (self._has_worked or self.socket or self._candidates) and self._addresses():
            self._open_candidate()

    def _on_unconnected(self) -> None:
        self._failover.start(least_s=HANDSHAKES * self._context.handshake_s)

    def _time_left_s(self) -> float:
        if self.socket is not None and not self.watchdog.is_silent():
            self._close_candidates()  # A large frame is in transit, and must not be overtaken.
            return math.inf
        return self._context.directory.time_left_s(self.endpoint)

    def _attempt(self, is_first: bool) -> float:
        """The first attempt costs the nodes no connection, unless one is already hanging. A silent
        node may owe no response, and one that refuses connections is about to lose its lead."""
        has_time = is_first and not self.watchdog.is_overdue
        if has_time and not self._candidates and not self._is_dialing():
            self.watchdog.probe()
            return 2 * self._context.directory.response_s()
        # A balancer that has chosen a dead backend is unlikely to do so for two in a row.
        count = 2 if any(candidate.is_dialing for candidate in self._candidates) else 1
        self._close_candidates()
        for _ in range(count):
            self._open_candidate()
        return HANDSHAKES * self._context.handshake_s

    def _open_candidate(self) -> None:
        try:
            if address := self._next_address():
                self._candidates.append(self._dial(address, self._node()))
            elif self._is_dialing() and not self._is_reached_elsewhere():
                self._candidates.append(self._dial(self.endpoint, ""))  # It may be a balancer.
        except zmq.ZMQError:
            self._context.sockets.counters["no_descriptor"] += 1

    def _close_candidates(self) -> None:
        for candidate in self._candidates:
            candidate.socket.close()
        self._candidates = []

    def _next_address(self) -> str | None:
        addresses = self._addresses()
        if not addresses:
            return None
        self._addresses_tried += 1
        return addresses[(self._addresses_tried - 1) % len(addresses)]

    def _addresses(self) -> list[str]:
        """The relays that work now, or else those that may. The endpoint itself is one of these,
        because it may be a proxy or a load balancer."""
        if not self._node() or self._is_reached_elsewhere():
            return []
        links = self._context.links
        known = self._context.directory.relays()
        working = [one for one in known if one in links and links[one]._works()]
        return working or [one for one in known if one not in links or links[one]._has_worked]

    def _works(self) -> bool:
        return self.is_direct and not self._failover.attempts

    def _is_dialing(self) -> bool:
        return self.socket is None and self.direct is not None and self.direct.is_dialing

    def _node(self) -> str:
        return self._context.directory.name_of(self.endpoint) or ""

    def _is_reached_elsewhere(self) -> bool:
        """A node can have several endpoints, such as a configured and an advertised one."""
        node = self._node()
        others = (link for link in self._context.links.values() if link is not self)
        return bool(node) and any(link.is_direct and link._node() == node for link in others)

    # Changing connections

    def _dial(self, address: str, node: str) -> Connector:
        """Once a connector is `direct`, it names no node and keeps its address."""
        # The connector holds these functions, so a strong reference would make a cycle.
        dialed: weakref.ref[Connector] | None = None

        def is_named() -> bool:
            return bool(node) and (dialed is None or dialed() is not self.direct)

        def on_attempt(_address: str, connected: bool) -> None:
            connector = dialed() if dialed else None
            assert connector is not None
            self._on_attempt(connector, connected, is_named())

        connector = Connector(
            self._context.sockets,
            address,
            lambda: self._context.new_dealer(address, (self._node() or node) if is_named() else ""),
            partial(LoopSocket, self._context.sockets, prefixed=False, outbox=OUTBOX_MESSAGES),
            on_attempt=on_attempt,
            next_endpoint=lambda: self._next_address() if is_named() else None,
        )
        dialed = weakref.ref(connector)
        return connector

    def _on_attempt(self, connector: Connector, connected: bool, is_named: bool) -> None:
        context = self._context
        if connected:
            context.handshake_s = min(context.handshake_s or math.inf, connector.handshake_s)
        if connector is self.direct:
            context.sockets.on_attempt(self.endpoint, connected)
            if connected:
                self._use(connector, connector.socket.take_outbox())
            elif self.is_direct:
                self._use(None)
            return
        if connector is self._relayed:  # It has closed, and reconnects as the candidate.
            self._close_candidates()
            self._candidates, self._relayed = [connector], None
            self._use(None)
        if connected and is_named:
            connector.socket.send(HELLO)
        elif connected:
            self._promote(connector)

    def _promote(self, candidate: Connector) -> None:
        self._candidates = [other for other in self._candidates if other is not candidate]
        if self.socket is not None:
            self.watchdog.on_given_up()
            self._context.on_stuck()
        previous = self.direct
        if previous is None:
            self._use(candidate)
        elif candidate.endpoint == self.endpoint:
            self.direct = candidate  # A new one could land on another node, or a dead backend.
            self._context.sockets.on_attempt(self.endpoint, True)
            self._use(candidate, previous.socket.take_outbox())
            previous.socket.close()
        else:
            self._use(candidate, previous.socket.take_outbox())
            previous.drop()

    def _use(self, connector: Connector | None, waiting: Sequence[Sequence[bytes]] = ()) -> None:
        """Send on this connection from now on, beginning with the `waiting` messages."""
        context = self._context
        if self._relayed is not None:
            self._relayed.socket.close()
            self._relayed = None
        context.relay_of.pop(self.endpoint, None)
        if self.socket is not None:
            context.on_disconnected(self.endpoint)
        self.socket = None if connector is None else connector.socket
        self.watchdog.watch(self.socket)
        if connector is None:
            self._on_unconnected()
            return
        if connector is self.direct:
            self._has_worked = True
        else:
            self._relayed = connector
            context.relay_of[self.endpoint] = connector.endpoint
        if self._failover.attempts:
            context.directory.refresh()  # The search for leaders has slowed down by now.
        self._failover.stop()
        self._close_candidates()
        for frames in waiting:
            self.watchdog.on_sent(max(map(len, frames)))
            connector.socket.send(*frames)
        context.on_connected(self.endpoint)
