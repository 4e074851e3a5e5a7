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
import os
import socket
import struct
from collections.abc import Callable, Mapping
from typing import NamedTuple

import zmq

from ..timers import monotonic
from .descriptors import borrowed
from .options import RawSocket
from .pollers import Pollers

STUCK_S = 0.1
"""A reset connection that libzmq has not closed after this long is stuck."""

CHECK_S = 0.002
"""Time between checks."""

_OPENED = int(zmq.EVENT_ACCEPTED | zmq.EVENT_CONNECTED)
_EVENTS = (
    _OPENED | zmq.EVENT_HANDSHAKE_SUCCEEDED | zmq.EVENT_DISCONNECTED | zmq.EVENT_CONNECT_RETRIED
)
HANDSHAKE_FAILED = int(
    zmq.EVENT_HANDSHAKE_FAILED_NO_DETAIL
    | zmq.EVENT_HANDSHAKE_FAILED_PROTOCOL
    | zmq.EVENT_HANDSHAKE_FAILED_AUTH
)
_serial = itertools.count()


class HandshakeFailure(NamedTuple):
    address: str
    zap_status: int
    """0 unless the listening side's ZAP handler refused."""

    @classmethod
    def of(cls, event: int, value: int, address: str) -> HandshakeFailure:
        return cls(address, value if event == zmq.EVENT_HANDSHAKE_FAILED_AUTH else 0)


def is_handshake_failure(event: int, in_handshake: bool) -> bool:
    """If the other end speaks another protocol, libzmq reports only the disconnect."""
    return bool(event & HANDSHAKE_FAILED) or (in_handshake and event == zmq.EVENT_DISCONNECTED)


def open_events(raw: RawSocket, events: int) -> RawSocket:
    """A socket for `read_event`. Closes `raw` and raises when out of file descriptors."""
    address = f"inproc://monitor-{next(_serial)}"
    try:
        _start_monitor(raw, address, events)
        pair: RawSocket = raw.context.socket(zmq.PAIR)
    except zmq.ZMQError:
        raw.close(0)
        raise
    # Three events per connection. A full queue would block ZeroMQ's I/O thread.
    pair.set(zmq.RCVHWM, 0)
    pair.connect(address)
    return pair


def _start_monitor(raw: RawSocket, address: str, events: int) -> None:
    """A signal can interrupt this call. Unlike `bind` and `connect`, pyzmq does not retry it."""
    while True:
        with contextlib.suppress(zmq.error.InterruptedSystemCall):
            raw.monitor(address, events)
            return


def read_event(pair: RawSocket) -> tuple[int, int, str]:
    """The next event, its value and its endpoint. Raises `zmq.Again`."""
    head, address = pair.recv_multipart(zmq.NOBLOCK)
    event, value = struct.unpack("=HI", head)
    return event, value, address.decode()


def close_events(raw: RawSocket, pair: RawSocket) -> None:
    # In this order: ZeroMQ's I/O thread blocks on an event that has no receiver.
    with contextlib.suppress(zmq.ZMQError):
        raw.monitor(None, 0)
    pair.close(0)


class Monitor:
    """Owns a socket that is not yet connected or bound, and reports on its connections.
    The socket must use only one I/O thread, which keeps the events in order."""

    def __init__(
        self,
        loop: asyncio.AbstractEventLoop,
        raw: RawSocket,
        on_stuck: Callable[[], None],
        on_connected: Callable[[bool], None] = lambda _: None,
        *,
        listens: bool = False,
    ) -> None:
        """Closes `raw` and raises `zmq.ZMQError` when out of file descriptors."""
        self.raw = raw
        self.check_at = 0.0
        """From this monotonic time on, call `check()` before reading `raw` or its EVENTS."""
        self._loop, self._on_stuck, self._on_connected = loop, on_stuck, on_connected
        self._stuck = False
        self._in_handshake = False
        """Whether an outgoing connection is open, and its handshake has no result yet."""
        self._open: dict[int, int] = {}
        self.on_handshake_failed: Callable[[HandshakeFailure], None] = lambda _: None
        self.on_accepted: Callable[[int], None] = lambda _: None
        """Called with the descriptor of each incoming connection."""
        self.on_closed: Callable[[int], None] = lambda _: None
        """Called with the descriptor of each connection that has ended."""
        self.listening: int | None = None
        """The descriptor of the listening socket, once that is bound."""
        self._pair = open_events(raw, _EVENTS | HANDSHAKE_FAILED | zmq.EVENT_LISTENING)
        self._descriptor = int(self._pair.get(zmq.FD))
        self._pollers = Pollers(self._descriptor, many=listens)
        loop.add_reader(self._descriptor, self._read_events)
        self._read_events()  # the descriptor signals only after a read has found nothing

    def check(self) -> bool:
        """Whether the socket is safe to read. After a reset, waits for libzmq to react."""
        if not self._stuck and self._pollers.hung_up() and self._find_stuck():
            self._stuck = True
            self._on_stuck()
        if self._stuck:
            return False
        self.check_at = monotonic() + CHECK_S
        return True

    def connections(self) -> Mapping[int, int]:
        """The open connections' descriptors, each with a number that is never reused. This is
        a view, which `update` and `disconnect` change."""
        return self._open

    def take_active(self) -> list[int]:
        """Descriptors that may have received something since the last call."""
        found = self._pollers.take_active()
        return list(self._open) if found is None else found

    def connection(self, descriptor: int) -> int | None:
        """The number of one of `connections`."""
        return self._open.get(descriptor)

    def update(self) -> None:
        """Bring `connections` up to date without waiting for the loop."""
        self._read_events()

    def disconnect(self, descriptor: int, connection: int, how: int = socket.SHUT_RDWR) -> None:
        """Shut down one of `connections`. To libzmq it looks as if the other end had."""
        with contextlib.suppress(OSError), contextlib.ExitStack() as stack:
            # Without a duplicate, at worst a newer connection gets this descriptor and is closed.
            target = descriptor
            with contextlib.suppress(OSError):
                target = os.dup(descriptor)
                stack.callback(os.close, target)
            self._read_events()  # libzmq reports a disconnect before it frees the descriptor
            if self._open.get(descriptor) == connection:
                stack.enter_context(borrowed(target)).shutdown(how)

    def _find_stuck(self) -> bool:
        self._read_events()
        reset = {descriptor for descriptor, _ in self._pollers.hung_up()} - {self._descriptor}
        deadline = monotonic() + STUCK_S
        while reset and monotonic() < deadline:
            self._pair.poll(1)
            reset -= self._read_events()
        return bool(reset)

    def _read_events(self) -> set[int]:
        """Returns the descriptors of the connections that ended."""
        ended: set[int] = set()
        while True:
            try:
                event, descriptor, address = read_event(self._pair)
            except zmq.ZMQError:  # none left, or closed
                return ended
            was_in_handshake, self._in_handshake = self._in_handshake, event == zmq.EVENT_CONNECTED
            if is_handshake_failure(event, was_in_handshake):
                self.on_handshake_failed(HandshakeFailure.of(event, descriptor, address))
            if event & HANDSHAKE_FAILED:
                continue
            if event & _OPENED:
                self._pollers.add(descriptor)
                self._open[descriptor] = next(_serial)
                if event == zmq.EVENT_ACCEPTED:
                    self.on_accepted(descriptor)
                continue
            if event == zmq.EVENT_LISTENING:
                self.listening = descriptor
                continue
            if event == zmq.EVENT_DISCONNECTED:
                self._pollers.remove(descriptor)
                del self._open[descriptor]
                ended.add(descriptor)
                self.on_closed(descriptor)
            self._on_connected(event == zmq.EVENT_HANDSHAKE_SUCCEEDED)

    def close(self, linger_ms: int = 0) -> None:
        """Close the socket. Idempotent."""
        if self._pair.closed:
            return
        self._loop.remove_reader(self._descriptor)
        self._pollers.close()
        while self._open:
            self.on_closed(self._open.popitem()[0])
        self.listening = None
        close_events(self.raw, self._pair)
        self.raw.close(linger_ms)
        # These refer to the socket's owner, which would otherwise stay in a cycle.
        self._on_stuck = lambda: None
        self._on_connected = lambda _: None
        self.on_handshake_failed = lambda _: None
