"""Refuses the connections for which a node has no file descriptor to spare.

libzmq 4.3.5 accepts without limit, and on EMFILE retries at once, for ever
(`tcp_listener_t::in_event`). So a connection above its port's ceiling (see `descriptors.py`) is
closed as soon as it is reported. While a port is full, Linux also drops its SYNs: a refused client
then costs the node nothing.
"""

from __future__ import annotations

import array
import contextlib
import socket
import struct
import sys
from collections.abc import Callable
from time import monotonic

from ..connections.loop_socket import SocketSet
from ..connections.reconnect import Listener
from ..timers import until_next_period
from ..zeromq import descriptors
from ..zeromq.monitor import Monitor

CHECK_S, RELAXED_CHECK_S = 0.1, 1.0
"""The second applies while half of the descriptors are free."""

EVICT_S, EVICTED = 1.0, 8
"""When no descriptor at all has been free for this long, this many clients are disconnected."""

REPORT_S = 2.0
"""How long the node still counts as full, so that a node at the edge does not flood its log."""

_SO_ATTACH_FILTER, _SO_DETACH_FILTER = 26, 27
_DROP_SYN = array.array(
    "B",
    b"".join(
        struct.pack("HBBI", *instruction)
        for instruction in (
            (0x30, 0, 0, 13),  # load the TCP flags
            (0x45, 0, 1, 0x02),  # SYN?
            (0x06, 0, 0, 0),  # drop
            (0x06, 0, 0, 0xFFFF_FFFF),  # accept
        )
    ),
)
"""A classic BPF program. Connections in the backlog inherit it, and it does them no harm."""


class _Port:
    def __init__(self, listener: Listener, kept: float) -> None:
        self.listener, self.kept = listener, kept
        self.refused: set[int] = set()
        """The connections that were shut down, and that libzmq has yet to close."""
        self._filtered: Monitor | None = None

    @property
    def monitor(self) -> Monitor:
        return self.listener.socket.monitor

    def drop_syns(self, drop: bool) -> None:
        monitor = self.monitor
        if sys.platform != "linux" or monitor.listening is None:
            return
        if drop == (monitor is self._filtered):
            return
        with contextlib.suppress(OSError), descriptors.borrowed(monitor.listening) as listening:
            if drop:
                program = struct.pack("HP", len(_DROP_SYN) // 8, _DROP_SYN.buffer_info()[0])
                listening.setsockopt(socket.SOL_SOCKET, _SO_ATTACH_FILTER, program)
            else:
                listening.setsockopt(socket.SOL_SOCKET, _SO_DETACH_FILTER, 0)
            self._filtered = monitor if drop else None


class ConnectionLimit:
    """Guards the listening sockets of one node."""

    def __init__(self, owner: SocketSet) -> None:
        self.full = False
        """Whether clients are being refused."""
        self.on_change: Callable[[bool], None] = lambda _: None
        self._owner = owner
        self._ports: list[_Port] = []
        self._full_until = 0.0
        self._evict_at = float("inf")
        self._timer = owner.loop.call_later(CHECK_S, self._on_timer)
        self._accepted = False
        """Whether a connection may be above its ceiling."""

    def guard(self, listener: Listener, kept: float) -> None:
        """`kept` is the part of the reserve that its connections must leave free."""
        self._ports.append(_Port(listener, kept))
        listener.on_accepted = self._on_accepted

    def _on_accepted(self, descriptor: int) -> None:
        if not self._accepted and descriptor >= descriptors.ceiling(descriptors.FOR_CLIENTS):
            self._accepted = True
            self._timer.cancel()
            self._timer = self._owner.loop.call_later(0, self._on_timer)

    def _on_timer(self) -> None:
        relaxed = not self.full and descriptors.lowest_free() < descriptors.limit() // 2
        delay_s = CHECK_S
        if relaxed and not self._accepted:
            delay_s = until_next_period(self._owner.loop, RELAXED_CHECK_S)
        self._timer = self._owner.loop.call_later(delay_s, self._on_timer)
        self.enforce()

    def enforce(self) -> None:
        """Apply the limits now. For code that blocks the loop while it waits for a descriptor."""
        free, now = descriptors.lowest_free(), monotonic()
        exhausted = free == descriptors.NONE_FREE
        for port in self._ports:
            if exhausted:
                port.monitor.update()  # the loop may not have run since the socket was bound
            port.drop_syns(free >= descriptors.ceiling(port.kept))
        if self._accepted or exhausted:
            self._accepted = False
            self._refuse_excess()
        if not exhausted:
            self._evict_at = float("inf")
        elif now < self._evict_at:
            self._evict_at = min(self._evict_at, now + EVICT_S)
        else:  # the node itself needs more than the reserve
            self._evict_at = now + EVICT_S
            self._evict()
        if free >= descriptors.ceiling(descriptors.FOR_CLIENTS):
            self._full_until = now + REPORT_S
        if self.full != (now < self._full_until):
            self.full = not self.full
            self.on_change(self.full)

    def _refuse_excess(self) -> None:
        for port in self._ports:
            connections, ceiling = dict(port.monitor.connections()), descriptors.ceiling(port.kept)
            port.refused.intersection_update(connections.values())
            for descriptor, connection in connections.items():
                if descriptor >= ceiling and connection not in port.refused:
                    self._refuse(port, descriptor, connection)

    def _evict(self) -> None:
        clients = [
            (connection, descriptor, port)
            for port in self._ports
            if port.kept == descriptors.FOR_CLIENTS
            for descriptor, connection in port.monitor.connections().items()
            if connection not in port.refused
        ]
        for connection, descriptor, port in sorted(clients)[-EVICTED:]:  # the newest
            self._refuse(port, descriptor, connection)

    def _refuse(self, port: _Port, descriptor: int, connection: int) -> None:
        port.refused.add(connection)
        # Only for reading: `Monitor.check` would wait for each connection that has hung up.
        port.monitor.disconnect(descriptor, connection, socket.SHUT_RD)
        self._owner.counters["connection_refused"] += 1

    def close(self) -> None:
        self._ports.clear()
        self._timer.cancel()
