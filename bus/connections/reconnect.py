"""Keeps a `LoopSocket` connected or bound by replacing its ZeroMQ socket.

libzmq 4.3.5 cannot be left to reconnect. It gives up for good after a protocol error
(`session_base_t::engine_error`), and it queues stale messages while disconnected unless IMMEDIATE
is set, which can abort the process (see `options.py`).

`create` returns a configured socket each time one is needed. `wrap` is called once.
"""

from __future__ import annotations

import asyncio
import errno
import random
from collections.abc import Callable

import zmq

from ..timers import Timer, call_later, monotonic
from ..zeromq import resolver
from ..zeromq.monitor import HandshakeFailure, Monitor
from ..zeromq.options import RawSocket, connect
from .loop_socket import BindFailed, LoopSocket, SocketSet, bind

RETRY_MIN_S, RETRY_MAX_S = 0.05, 1.0

RECHECK_S = 2.0
"""How often a connection checks that its host name still has its address."""

_NEVER_MS = 1 << 30
"""libzmq's own reconnect interval. With -1 it would discard a half-read message, and abort."""

_jitter = random.SystemRandom()

Create = Callable[[], RawSocket]
Wrap = Callable[[Monitor], LoopSocket]


def out_of_descriptors(error: zmq.ZMQError) -> bool:
    return error.errno in (errno.EMFILE, errno.ENFILE)


class _Backoff:
    """One pending retry, with exponential backoff."""

    def __init__(self, loop: asyncio.AbstractEventLoop, max_s: float = RETRY_MAX_S) -> None:
        self.delay_s = RETRY_MIN_S
        self._loop, self._max_s = loop, max_s
        self._timer: Timer | None = None

    def schedule(self, retry: Callable[[], None]) -> None:
        self.after(self.delay_s * _jitter.uniform(0.75, 1), retry)
        self.delay_s = min(2 * self.delay_s, self._max_s)

    def after(self, delay_s: float, retry: Callable[[], None]) -> None:
        self.cancel()
        self._timer = call_later(self._loop, delay_s, retry)

    def cancel(self) -> None:
        if self._timer is not None:
            self._timer.cancel()


class _Unreachable:
    """The endpoints whose last connection from this process failed. Its connectors take turns at
    them, because an attempt costs as much as several requests. Threads may race here harmlessly."""

    PAUSE_MIN_S, PAUSE_MAX_S = RETRY_MIN_S / 2, RETRY_MAX_S / 8
    """Between two attempts. The pause grows with the outage, but never delays a lone connector."""

    ENDPOINTS_MAX = 1_024

    def __init__(self) -> None:
        self._outages: dict[str, tuple[float, float]] = {}
        """When each outage began, and when the next attempt may."""

    def record(self, endpoint: str, *, reached: bool) -> None:
        if reached:
            self._outages.pop(endpoint, None)
            return
        if len(self._outages) >= self.ENDPOINTS_MAX:
            self._outages.clear()
        self._outages.setdefault(endpoint, (monotonic(), 0.0))

    def take_turn(self, endpoint: str) -> bool:
        outage, now = self._outages.get(endpoint), monotonic()
        if outage is None:
            return True
        began, next_at = outage
        if now < next_at:
            return False
        pause_s = min(max((now - began) / 8, self.PAUSE_MIN_S), self.PAUSE_MAX_S)
        self._outages[endpoint] = (began, now + pause_s)
        return True


_unreachable = _Unreachable()


class Connector:
    """Keeps `socket` connected until it is closed, with a new ZeroMQ socket for every attempt."""

    def __init__(
        self, owner: SocketSet, endpoint: str, create: Create, wrap: Wrap,
        retry_max_s: float = RETRY_MAX_S,
        on_attempt: Callable[[str, bool], None] | None = None,
        next_endpoint: Callable[[], str | None] = lambda: None,
        chooses_keys: bool = True,
    ) -> None:  # fmt: skip
        """`on_attempt` replaces the owner's. `next_endpoint` may name another one after a failure.
        Unless it `chooses_keys`, it uses those that another connector to the endpoint has found.

        Raises `zmq.ZMQError` for an invalid endpoint or when out of file descriptors.
        """
        self._on_attempt, self._next_endpoint = on_attempt or owner.on_attempt, next_endpoint
        self._owner, self.endpoint, self._create = owner, endpoint, create
        self._backoff = _Backoff(owner.loop, retry_max_s)
        self._handshake_failed = False
        self._chooses_keys = chooses_keys
        self._address = endpoint
        self._connected_at = self._dialed_at = 0.0
        self.is_dialing = False
        """Whether an attempt is under way, which has neither succeeded nor failed."""
        self.socket = wrap(self._open())
        self.socket.set_connected(False)
        self.socket.on_close = self._backoff.cancel

    def _open(self) -> Monitor:
        monitor = Monitor(self._owner.loop, self._create(), self._on_stuck, self._on_connected)
        self._handshake_failed = False
        try:
            if self._chooses_keys:
                monitor.on_handshake_failed = self._on_handshake_failed
                self._owner.credentials.begin(monitor.raw, self.endpoint)
            else:
                self._owner.credentials.secure(monitor.raw, self.endpoint)
            monitor.raw.set(zmq.RECONNECT_IVL, _NEVER_MS)
            self._connect(monitor.raw)
        except zmq.ZMQError:
            monitor.close()
            raise
        return monitor

    def _connect(self, raw: RawSocket) -> None:
        if found := resolver.addresses(self.endpoint):
            self._address = found[0]
            connect(raw, self._address)
            self.is_dialing, self._dialed_at = True, monotonic()
        else:
            self._backoff.after(resolver.POLL_S, self._await_address)

    def _await_address(self) -> None:
        if resolver.addresses(self.endpoint):
            self._reconnect()
        else:
            delay_s = resolver.POLL_S if resolver.pending(self.endpoint) else resolver.FRESH_S
            self._backoff.after(delay_s, self._await_address)

    def _recheck(self) -> None:
        """The old address of a host that moved may still accept connections."""
        found = resolver.addresses(self.endpoint)
        if found and self._address not in found:
            self._reconnect()
        else:
            self._backoff.after(RECHECK_S, self._recheck)

    def _on_stuck(self) -> None:
        self._owner.counters["socket_replaced"] += 1
        self._on_connected(False)

    def age_s(self) -> float | None:
        """The time since the current connection's handshake, or None without a connection."""
        return monotonic() - self._connected_at if self.socket.connected else None

    @property
    def handshake_s(self) -> float:
        """How long the current connection took to open."""
        return self._connected_at - self._dialed_at

    def drop(self) -> None:
        """Give up the current connection, if there is one, and make another."""
        if self.socket.connected:
            self._on_connected(False)

    def _on_handshake_failed(self, failure: HandshakeFailure) -> None:
        if not self._handshake_failed:
            self._handshake_failed = True
            self._owner.credentials.on_failure(self.endpoint, failure)

    def _on_connected(self, connected: bool) -> None:
        self.socket.set_connected(connected)
        self.is_dialing = False
        if connected:
            self._connected_at = monotonic()
            self._owner.credentials.reset(self.endpoint)
        elif not self._handshake_failed:  # keep the counts: the name may have another address
            self._owner.credentials.refusals.pop(self.endpoint, None)
        self._on_attempt(self.endpoint, connected)
        _unreachable.record(self.endpoint, reached=connected or self._handshake_failed)
        if connected:
            self._backoff.delay_s = RETRY_MIN_S
            if self._address != self.endpoint:
                self._backoff.after(RECHECK_S, self._recheck)
        else:
            resolver.demote(self.endpoint, self._address)
            self._backoff.schedule(self._retry)

    def _retry(self) -> None:
        self.endpoint = self._next_endpoint() or self.endpoint
        if _unreachable.take_turn(self.endpoint):
            self._reconnect()
        else:
            self._backoff.schedule(self._retry)

    def _reconnect(self) -> None:
        try:
            self.socket.replace(self._open())
        except zmq.ZMQError:
            self._owner.counters["no_descriptor"] += 1
            self._backoff.schedule(self._reconnect)


class Listener:
    """Keeps `socket` bound until it is closed. A stuck connection disconnects all the others."""

    def __init__(self, owner: SocketSet, endpoint: str, create: Create, wrap: Wrap) -> None:
        """Raises `BindFailed`, and leaves the socket for `owner` to close."""
        self.on_accepted: Callable[[int], None] = lambda _: None
        """Called with the descriptor of each incoming connection."""
        self.on_closed: Callable[[int], None] = lambda _: None
        self._owner, self._create = owner, create
        self._backoff = _Backoff(owner.loop)
        self.socket = wrap(self._open())
        self.socket.on_close = self._backoff.cancel
        self.endpoint = bind(self.socket.raw, endpoint)

    def _open(self) -> Monitor:
        monitor = Monitor(self._owner.loop, self._create(), self._on_stuck, listens=True)
        monitor.on_accepted = lambda descriptor: self.on_accepted(descriptor)
        monitor.on_closed = lambda descriptor: self.on_closed(descriptor)
        return monitor

    def _on_stuck(self) -> None:
        self._owner.counters["socket_replaced"] += 1
        self._backoff.delay_s = RETRY_MIN_S / 10
        self._backoff.schedule(self._replace)

    def restart(self) -> None:
        """Close all connections, drop their input, and listen with a newly created socket."""
        self._backoff.delay_s = RETRY_MIN_S / 10
        self._replace()
        self.socket.discard_unread()

    def _replace(self) -> None:
        try:
            self.socket.replace(self._open())
        except zmq.ZMQError:
            self._owner.counters["no_descriptor"] += 1
            self._backoff.schedule(self._replace)
        else:
            self._backoff.schedule(self._bind)  # libzmq frees the port in the background

    def _bind(self) -> None:
        try:
            bind(self.socket.raw, self.endpoint)
        except BindFailed:
            self._owner.counters["bind_failed"] += 1
            self._backoff.schedule(self._bind)
        else:
            self.socket.set_connected(True)
