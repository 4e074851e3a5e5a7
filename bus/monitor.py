"""Follows the connections of a ZeroMQ socket and detects when reading it could abort the process.

If a connection is reset while its receive queue is full, libzmq 4.3.5 keeps it open until the queue
is read, and then decodes what it had buffered. A ZMTP heartbeat in there aborts the process
(`!_io_error` in `stream_engine_base_t::out_event`). No option refuses heartbeats or closes a single
connection, so a socket with such a *stuck* connection must be replaced unread.
"""

from __future__ import annotations

import asyncio
import contextlib
import itertools
import select
import struct
import time
from collections.abc import Callable

import zmq

from .options import RawSocket
from .unpatched import unpatched

STUCK_S = 0.1
"""A reset connection that libzmq has not closed after this long is stuck."""

CHECK_S, CHECK_PER_CONNECTION_S = 0.002, 0.000_02
"""Time between checks. It grows with the connections, as the cost of a check does."""

_OPENED = int(zmq.EVENT_ACCEPTED | zmq.EVENT_CONNECTED)
_EVENTS = (
    _OPENED | zmq.EVENT_HANDSHAKE_SUCCEEDED | zmq.EVENT_DISCONNECTED | zmq.EVENT_CONNECT_RETRIED
)
_serial = itertools.count()


class Monitor:
    """Owns a socket that is not yet connected or bound, and reports on its connections.
    The context must have one I/O thread, which keeps the events in order."""

    def __init__(
        self,
        loop: asyncio.AbstractEventLoop,
        raw: RawSocket,
        on_stuck: Callable[[], None],
        on_connected: Callable[[bool], None] = lambda _: None,
    ) -> None:
        """Closes `raw` and raises `zmq.ZMQError` when out of file descriptors."""
        self.raw = raw
        self.check_at = 0.0
        """From this monotonic time on, call `check()` before reading `raw` or its EVENTS."""
        self._loop, self._on_stuck, self._on_connected = loop, on_stuck, on_connected
        self._stuck = False
        self._connections = 0
        address = f"inproc://monitor-{next(_serial)}"
        try:
            raw.monitor(address, _EVENTS)
            self._pair: RawSocket = raw.context.socket(zmq.PAIR)
        except zmq.ZMQError:
            raw.close(0)
            raise
        # Three events per connection. A full queue would block ZeroMQ's I/O thread.
        self._pair.set(zmq.RCVHWM, 0)
        self._pair.connect(address)
        self._descriptor = int(self._pair.get(zmq.FD))
        self._poller = unpatched("select", "poll")()
        self._poller.register(self._descriptor, select.POLLIN)
        loop.add_reader(self._descriptor, self._read_events)
        self._read_events()  # the descriptor signals only after a read has found nothing

    def check(self) -> bool:
        """Whether the socket is safe to read. After a reset, waits for libzmq to react."""
        if not self._stuck and self._poller.poll(0) and self._find_stuck():
            self._stuck = True
            self._on_stuck()
        if self._stuck:
            return False
        self.check_at = time.monotonic() + CHECK_S + self._connections * CHECK_PER_CONNECTION_S
        return True

    def _find_stuck(self) -> bool:
        self._read_events()
        reset = {descriptor for descriptor, _ in self._poller.poll(0)} - {self._descriptor}
        deadline = time.monotonic() + STUCK_S
        while reset and time.monotonic() < deadline:
            self._pair.poll(1)
            reset -= self._read_events()
        return bool(reset)

    def _read_events(self) -> set[int]:
        """Returns the descriptors of the connections that ended."""
        ended: set[int] = set()
        while True:
            try:
                event, descriptor = struct.unpack("=HI", self._pair.recv_multipart(zmq.NOBLOCK)[0])
            except zmq.ZMQError:  # none left, or closed
                return ended
            if event & _OPENED:
                self._poller.register(descriptor, 0)  # reports only errors and hang-ups
                self._connections += 1
                continue
            if event == zmq.EVENT_DISCONNECTED:
                self._poller.unregister(descriptor)
                self._connections -= 1
                ended.add(descriptor)
            self._on_connected(event == zmq.EVENT_HANDSHAKE_SUCCEEDED)

    def close(self, linger_ms: int = 0) -> None:
        """Close the socket. Idempotent."""
        if self._pair.closed:
            return
        self._loop.remove_reader(self._descriptor)
        self._poller = unpatched("select", "poll")()
        # In this order: ZeroMQ's I/O thread blocks on an event that has no receiver.
        with contextlib.suppress(zmq.ZMQError):
            self.raw.monitor(None, 0)
        self._pair.close(0)
        self.raw.close(linger_ms)
