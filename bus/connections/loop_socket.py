"""ZeroMQ sockets on an asyncio loop.

ZeroMQ's file descriptor is edge-triggered, and any send, receive or read of EVENTS may consume the
edge (see ZMQ_FD in zmq_getsockopt). After each of these, EVENTS must be polled again before the
loop sleeps, by `pending()` or a `call_soon` callback. Otherwise the process occasionally hangs.
"""

from __future__ import annotations

import asyncio
import errno
import ipaddress
from collections import Counter, deque
from collections.abc import Callable, Container, Sequence
from typing import Any

import zmq
from zmq.backend import Socket

from ..security.credentials import Credentials
from ..timers import monotonic
from ..zeromq.monitor import Monitor
from ..zeromq.options import RawContext, RawSocket

NOBLOCK, SNDMORE, EVENTS, RCVMORE = int(zmq.NOBLOCK), int(zmq.SNDMORE), zmq.EVENTS, zmq.RCVMORE
POLLIN, POLLOUT = int(zmq.POLLIN), int(zmq.POLLOUT)

raw_send: Any = Socket.send
"""Without pyzmq's Python wrapper."""

DISCARDED_PER_POLL = 256

MESSAGE_FRAMES_MAX, MESSAGE_BYTES_MAX = 64, 64 * 1024
"""Limits of one ZeroMQ message, unless it is a single larger frame. Messages are delivered whole,
and high-water marks count messages."""

UNREAD_FRAMES_MAX = 10_000
"""Unread frames kept from closed connections, per socket."""

RECEIVE_BYTES = 16 * 1024 * 1024
"""One `receive` ends with the message that exceeds this."""

SENDS_PER_POLL = 64
"""How often a send-only socket is polled."""


class BindFailed(OSError):
    """An endpoint could not be bound; nothing stays bound."""

    def __init__(self, endpoint: str, text: str) -> None:
        super().__init__(f"cannot listen on {endpoint}: {text}")
        self.endpoint = endpoint


class AddressInUse(BindFailed):
    """Another socket listens there."""

    def __init__(self, endpoint: str) -> None:
        super().__init__(endpoint, "the address is in use; stop its owner or choose another port")


class NotLoopback(BindFailed):
    """Without keys a node listens on loopback addresses only."""

    def __init__(self, endpoint: str) -> None:
        super().__init__(
            endpoint,
            "anyone who can reach it could control the node; "
            "use --keys (see 'coterie init'), or accept that with --insecure",
        )


def is_loopback(endpoint: str) -> bool:
    """True if only programs of this machine can reach a `transport://host:port` endpoint."""
    transport, _, address = endpoint.partition("://")
    if transport != "tcp":
        return transport in ("inproc", "ipc")
    host = address.rpartition(":")[0].strip("[]")
    try:
        return host == "localhost" or ipaddress.ip_address(host).is_loopback
    except ValueError:
        return False


def has_port(endpoint: str) -> bool:
    """True if a tcp endpoint ends in a port, or `*`. libzmq would take 70001 for 4465."""
    port = endpoint.rpartition(":")[2]
    return port == "*" or (port.isascii() and port.isdigit() and int(port) < 1 << 16)


def bind(raw: RawSocket, endpoint: str) -> str:
    """Bind and return the endpoint as bound (a port `*` resolved). Raises `BindFailed`."""
    if endpoint.startswith("tcp://") and not has_port(endpoint):
        raise BindFailed(endpoint, "it ends in no port from 1 to 65535")
    try:
        raw.bind(endpoint)
    except zmq.ZMQError as error:
        if error.errno == errno.EADDRINUSE:
            raise AddressInUse(endpoint) from error
        raise BindFailed(endpoint, str(error)) from error
    return bytes(raw.get(zmq.LAST_ENDPOINT)).rstrip(b"\0").decode()


def messages(frames: Sequence[bytes]) -> Sequence[Sequence[bytes]]:
    """Group the frames for one receiver into messages."""
    found: list[list[bytes]] = []
    room = -1
    for frame in frames:
        room -= len(frame)
        if room < 0 or len(found[-1]) == MESSAGE_FRAMES_MAX:
            found.append([])
            room = MESSAGE_BYTES_MAX - len(frame)
        found[-1].append(frame)
    return found


class LoopSocket:
    """A socket whose messages hold one or more frames, after a prefix part for ROUTER and SUB.
    Frames are batched because each message wakes ZeroMQ's I/O thread."""

    def __init__(
        self, owner: SocketSet, monitor: Monitor, *, prefixed: bool, outbox: int = 0
    ) -> None:
        self.raw, self.monitor = monitor.raw, monitor
        self.readable = False
        self.needs_poll = True
        self.on_close: Callable[[], None] = lambda: None
        self.on_message: Callable[[int], None] | None = None
        """Called with the connection's descriptor for each prefixed message."""
        self.known_routes: Container[bytes] | None = None
        self.on_new_route: Callable[[bytes, int, str], None] = lambda *_: None
        """Gets the prefix, descriptor and IP address of a message not from `known_routes`."""
        self.authenticated = False
        """Whether the sender's public key is appended to each prefix."""
        self.connected = True
        self._unread: list[tuple[bytes, bytes]] = []
        self._writable = False
        self._owner = owner
        self._prefixed = prefixed
        self._routed = self.raw.get(zmq.TYPE) == zmq.ROUTER
        """libzmq adds the prefix, so another part is sure to follow."""
        self._prefix = b""
        self._mid_message = False
        """True while more of a message is to be received."""
        self._taken = 0
        """Frames of this message so far."""
        self._outbox: deque[Sequence[bytes]] = deque()
        self._outbox_messages = outbox
        self._pause: asyncio.TimerHandle | None = None
        self._descriptor = int(self.raw.get(zmq.FD))
        owner.loop.add_reader(self._descriptor, self._on_descriptor)
        owner.add(self)

    def set_connected(self, connected: bool) -> None:
        """While disconnected, sends go to the outbox or are dropped."""
        self.connected = connected
        self.needs_poll = True
        self._owner.touch()

    def replace(self, monitor: Monitor) -> None:
        """Switch to a new socket. Keeps the outbox, and unread input that is safe to read."""
        unread, self._unread, self.needs_poll = self._unread, [], True
        self._unread = unread + self.receive(UNREAD_FRAMES_MAX - len(unread))
        self._owner.loop.remove_reader(self._descriptor)
        self.monitor.close()
        self.raw, self.monitor, self._mid_message = monitor.raw, monitor, False
        self._descriptor = int(self.raw.get(zmq.FD))
        self._owner.loop.add_reader(self._descriptor, self._on_descriptor)
        self.set_connected(False)

    def take_outbox(self) -> Sequence[Sequence[bytes]]:
        """Remove the messages that wait for a connection."""
        waiting, self._outbox = self._outbox, deque()
        return waiting

    def discard_unread(self) -> None:
        """Drop the input that `replace` kept."""
        self._unread.clear()

    def _stuck(self) -> bool:
        """True if the socket must not be read until it is replaced (see `monitor.py`)."""
        if self.monitor.check():
            return False
        self._owner.loop.remove_reader(self._descriptor)
        self.readable = self.needs_poll = self._writable = False
        return True

    def pause(self, seconds: float) -> None:
        """Leave new input unread for this long. The socket must have no outbox."""
        if self._pause is None and not self.readable:
            self._owner.loop.remove_reader(self._descriptor)
            self._pause = self._owner.loop.call_later(seconds, self._resume)
            self.needs_poll = False

    def _resume(self) -> None:
        self._pause = None
        self._owner.loop.add_reader(self._descriptor, self._on_descriptor)
        self._on_descriptor()

    def _on_descriptor(self) -> None:
        if self.poll():
            self._owner.announce()

    def poll_outside_turn(self) -> bool:
        """As `poll`, outside a turn: the owner is notified of any input."""
        self._owner.touch()
        return self.poll()

    def poll(self) -> bool:
        """Poll EVENTS and flush the outbox. Returns True if the socket is readable."""
        if monotonic() >= self.monitor.check_at and self._stuck():
            return False
        self.needs_poll = False
        try:
            events = int(self.raw.get(EVENTS))
            while self._outbox and self.connected and events & POLLOUT:
                sent = self._send_oldest()
                events = int(self.raw.get(EVENTS))
                if not sent:
                    break
        except zmq.ZMQError as error:
            self._failed(error)
            return False
        self._writable = self.connected and bool(events & POLLOUT)
        self.readable = bool(events & POLLIN or self._unread)
        return self.readable

    def _send_oldest(self) -> bool:
        try:
            self._send(self._outbox[0])
        except zmq.Again:
            return False
        self._outbox.popleft()
        return True

    def _send(self, parts: Sequence[bytes]) -> bool:
        """Returns False if the connection closed mid-message. Raises `zmq.Again` if nothing was
        sent."""
        raw, last, whole = self.raw, len(parts) - 1, True
        for place, part in enumerate(parts):
            try:
                raw_send(raw, part, NOBLOCK | SNDMORE if place < last else NOBLOCK)
            except zmq.Again:
                if not place:
                    raise
                whole = False  # ZeroMQ expects the remaining parts and drops them
        return whole

    @property
    def writable(self) -> bool:
        """True if the socket is connected and below its high-water mark."""
        self.poll()
        self._owner.touch()
        return self._writable

    def send(self, *frames: bytes) -> bool:
        """Send now, or keep them in the outbox if there is one; False if any was dropped."""
        if len(frames) == 1:
            return self._send_or_keep(frames)
        return all(map(self._send_or_keep, messages(frames)))

    def _send_or_keep(self, frames: Sequence[bytes]) -> bool:
        if self.connected and not self._outbox:
            try:
                return self._send(frames)
            except zmq.Again:
                pass
            except zmq.ZMQError as error:
                self._failed(error)
                return False
            finally:
                self._touched()
        if len(self._outbox) >= self._outbox_messages:
            self._owner.counters["send_full"] += 1
            return False
        self._outbox.append(frames)
        return True

    def send_to(self, prefix: bytes, part: bytes) -> bool:
        """Send to a route or topic. Returns False if the receiver is gone or its queue is full."""
        try:
            raw_send(self.raw, prefix, NOBLOCK | SNDMORE)
            raw_send(self.raw, part, NOBLOCK)
            return True
        except zmq.Again:
            self._owner.counters["send_full"] += 1
        except zmq.ZMQError as error:
            if error.errno != errno.EHOSTUNREACH:
                self._failed(error)
            else:
                self._owner.counters["send_unreachable"] += 1
        finally:
            self._touched()
        return False

    def receive(self, limit: int) -> list[tuple[bytes, bytes]]:
        """Receive up to `limit` (prefix or b"", frame) pairs without blocking. Excess parts of an
        oversized message are dropped, so that it cannot starve other senders."""
        frames: list[tuple[bytes, bytes]] = []
        if not (self.readable or self.needs_poll):
            return frames
        if monotonic() >= self.monitor.check_at and self._stuck():
            return frames
        if self._unread:
            frames, self._unread = self._unread[:limit], self._unread[limit:]
            self._touched()
            return frames
        receive, get, polled = self.raw.recv, self.raw.get, False
        bytes_left = RECEIVE_BYTES
        try:
            for _ in range(limit):
                frame = receive(NOBLOCK)
                if self._prefixed and not self._mid_message:
                    self._prefix = frame
                    new = self.known_routes is not None and frame not in self.known_routes
                    if new or self.authenticated or self.on_message:
                        frame = self._receive_with_origin()
                    else:
                        frame = receive(NOBLOCK) if self._routed or get(RCVMORE) else b""
                self._taken = self._taken + 1 if self._mid_message else 1
                self._mid_message = bool(get(RCVMORE))
                if self._taken > MESSAGE_FRAMES_MAX:
                    self._owner.counters["too_many_frames"] += 1
                elif frame:
                    frames.append((self._prefix, frame))
                else:
                    self._owner.counters["empty"] += 1
                bytes_left -= len(frame)
                if bytes_left < 0 and not self._mid_message:
                    break
                # Usually there is one message, and polling is cheaper than catching `Again`.
                if not self._mid_message and not polled:
                    polled = True
                    if not int(get(EVENTS)) & POLLIN:
                        self._emptied()
                        return frames
            self._touched()
        except zmq.Again:
            self._emptied()
        except zmq.ZMQError as error:
            self._failed(error)
        return frames

    def _receive_with_origin(self) -> bytes:
        """Receive the part after a routing id. The key is read from every message, because a
        routing id can pass to another connection."""
        part: Any = self.raw.recv(NOBLOCK, copy=False)
        if self.authenticated:
            self._prefix += part.get(b"User-Id").encode()
        if self.on_message is not None:
            self.on_message(part.get(zmq.SRCFD))
        if self.known_routes is not None and self._prefix not in self.known_routes:
            self.on_new_route(self._prefix, part.get(zmq.SRCFD), _sender_address(part))
        return bytes(part.bytes)

    def _emptied(self) -> None:
        """The socket is drained. Only a non-empty outbox needs another poll."""
        self.readable = self.needs_poll = False
        if self._outbox:
            self._touched()

    def _touched(self) -> None:
        if self._pause is None:  # its end polls
            self.needs_poll = True
            self._owner.touch()

    def _failed(self, error: zmq.ZMQError) -> None:
        """The context is gone or the socket broken: count it and listen no more."""
        self._owner.counters[f"socket_{errno.errorcode.get(error.errno or 0, error.errno)}"] += 1
        self.readable = False
        if error.errno in (zmq.ETERM, zmq.ENOTSOCK):
            self._owner.loop.remove_reader(self._descriptor)

    def close(self, linger_ms: int = 0) -> None:
        """Leave the loop and close; what is queued is sent for at most `linger_ms`."""
        self.on_close()
        if self._pause is not None:
            self._pause.cancel()
        self._owner.remove(self)
        self._owner.loop.remove_reader(self._descriptor)
        self._outbox.clear()
        self.monitor.close(linger_ms if self.connected else 0)


class SendOnly(LoopSocket):
    """A socket whose input is dropped, and counted under `cause` unless `expects` accepts it."""

    def __init__(self, owner: SocketSet, monitor: Monitor, cause: str) -> None:
        super().__init__(owner, monitor, prefixed=False)
        self.expects: Callable[[bytes], bool] = lambda _: False
        self._cause = cause
        self._sends = 0

    def _touched(self) -> None:
        """Input is not urgent, so poll only occasionally."""
        self._sends += 1
        if self._sends % SENDS_PER_POLL == 0:
            super()._touched()

    def poll(self) -> bool:
        if super().poll():
            for _, frame in self.receive(DISCARDED_PER_POLL):
                if not self.expects(frame):
                    self._owner.counters[self._cause] += 1
            self.readable = False
            super()._touched()  # there may be more
        return False


class SocketSet:
    """Sockets that share a readiness callback and drop counters.

    `on_readable()` fires at most once until the next receive and should schedule a turn. A turn
    ends by calling `pending()` and schedules another if that returns True. The owner sets
    `in_turn` during a turn, which saves a separate polling callback.
    """

    def __init__(
        self,
        context: RawContext,
        loop: asyncio.AbstractEventLoop,
        on_readable: Callable[[], None],
        credentials: Credentials,
    ) -> None:
        self.loop = loop
        self.credentials = credentials
        self.counters: Counter[str] = Counter()
        self._context = context
        self._on_readable = on_readable
        self._sockets: list[LoopSocket] = []
        self._announced = False
        self.in_turn = False
        self._poll_scheduled = False
        self._closed = False

    def add(self, socket: LoopSocket) -> None:
        self._sockets.append(socket)
        self.touch()

    def remove(self, socket: LoopSocket) -> None:
        if socket in self._sockets:
            self._sockets.remove(socket)

    def on_attempt(self, endpoint: str, connected: bool) -> None:
        """Called when an outgoing connection is established, fails or ends."""

    def announce(self) -> None:
        """Call `on_readable`, unless it was called since the last receive."""
        if not self._announced and not self._closed:
            self._announced = True
            self._on_readable()

    def touch(self) -> None:
        """Ensure that a socket just used is polled before the loop sleeps."""
        if not self.in_turn and not self._poll_scheduled:
            self._poll_scheduled = True
            self.loop.call_soon(self.poll)

    def poll(self) -> None:
        """Poll recently used sockets and notify the owner of input."""
        self._poll_scheduled = False
        if self.pending():
            self.announce()

    def pending(self) -> bool:
        """True if any socket may have input. Polls only those used since their last poll."""
        found = False
        for socket in self._sockets:
            if (socket.needs_poll and socket.poll()) or socket.readable:
                found = True
        return found

    def close(self) -> None:
        """Close every socket. Idempotent."""
        self._closed = True
        for socket in list(self._sockets):
            socket.close()
        self.credentials.close()


def _sender_address(part: Any) -> str:
    """The IP address of a message's sender, even if its connection is closed by now."""
    try:
        return str(part.get(b"Peer-Address"))
    except zmq.ZMQError:  # it was reset before libzmq could ask
        return ""
