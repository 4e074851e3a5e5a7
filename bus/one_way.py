"""A connection for small frames that must arrive even if the process then dies or is stopped.

`zmq_send` does not give that: its I/O thread can be many frames behind. So ZeroMQ only connects,
and the caller writes each frame to the kernel itself. An encrypted frame has to pass through the
I/O thread, and the caller waits until that has written it.

On Linux the connection is corked, which saves waking the node for every frame. The kernel sends
what it holds after 200 ms, and when the process ends (tcp(7)).
"""

from __future__ import annotations

import os
import socket
import struct
from collections.abc import Callable

import zmq
from zmq.backend import zmq_poll

from .connections.loop_socket import EVENTS, NOBLOCK, POLLIN, POLLOUT, raw_send
from .direct_sockets import dial
from .frame import PEER_FRAME_BYTES
from .routes import Way
from .signals import reraise_if_from_signal
from .timers import monotonic
from .zeromq.monitor import close_events, open_events, read_event
from .zeromq.options import RawContext, RawSocket, new_socket
from .zeromq.tcp_info import bytes_written

CORKED_FRAMES = 128
"""The most that the kernel holds, so that the node gets no long burst."""

HANDOVER_MS = 50

LOOK_S = 0.001
"""How often a busy sender looks for a disconnect, which takes a system call."""

_ZMTP_HEADER = struct.Struct(">BQ")
_ZMTP_LONG = 2
"""The flags of a message's only part, with an 8-byte length (ZMTP 3.0)."""

_EVENTS = zmq.EVENT_CONNECTED | zmq.EVENT_HANDSHAKE_SUCCEEDED | zmq.EVENT_DISCONNECTED
_NO_SIGPIPE = getattr(socket, "MSG_NOSIGNAL", 0)


class OneWaySocket:
    """For one thread at a time. Nothing is read from it, and it does not reconnect."""

    def __init__(
        self, context: RawContext, way: Way, secure: Callable[[RawSocket, str], None]
    ) -> None:
        """Raises `zmq.ZMQError`."""
        address = way[0]
        self._raw = new_socket(
            context, zmq.DEALER, address, max_bytes=PEER_FRAME_BYTES, send_queue=1
        )
        self._raw.set(zmq.RECONNECT_IVL, -1)
        self._events = open_events(self._raw, _EVENTS)
        self._descriptor = -1
        self._stream: socket.socket | None = None
        """A duplicate of ZeroMQ's descriptor, after the handshake."""
        self._corks = False
        self._corked = 0
        self._look_at = 0.0
        try:
            dial(self._raw, way, secure)
        except zmq.ZMQError:
            self.close()
            raise
        self._encrypts = self._raw.get(zmq.MECHANISM) != zmq.NULL

    def send(self, frame: bytes) -> bool:
        """Return whether the frame is on its way. If not, it may still be sent later."""
        try:
            if (now := monotonic()) >= self._look_at or self._stream is None:
                if self._has_event():
                    self._follow_events()
                    return False  # ZeroMQ may not have written the end of its handshake yet
                self._look_at = now + LOOK_S
            if (stream := self._stream) is None:
                return False
            sent = self._hand_over(stream, frame) if self._encrypts else _write(stream, frame)
            self._corked += 1
            if self._corks and self._corked >= CORKED_FRAMES:
                self._corked = 0
                stream.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)  # flushes
        except (OSError, zmq.ZMQError) as error:
            reraise_if_from_signal(error)
            return False
        return sent

    def _hand_over(self, stream: socket.socket, frame: bytes) -> bool:
        """With a send queue of one, the socket is writable once the I/O thread has the frame.
        Waking the caller can preempt that thread before it writes, so ask the kernel too."""
        before = bytes_written(stream.fileno())
        deadline = monotonic() + HANDOVER_MS / 1_000
        raw_send(self._raw, frame, NOBLOCK)
        in_time = bool(zmq_poll([(self._raw, POLLOUT)], HANDOVER_MS))
        while in_time and before and bytes_written(stream.fileno()) == before:
            os.sched_yield()
            in_time = monotonic() < deadline
        if not in_time:
            self._close_stream()  # a late write would pass for the next frame's
        return in_time

    def _has_event(self) -> bool:
        return bool(self._events.get(EVENTS) & POLLIN)  # type: ignore[operator]

    def _follow_events(self) -> None:
        while self._has_event():
            self._close_stream()
            event, value, _ = read_event(self._events)
            if event == zmq.EVENT_CONNECTED:
                self._descriptor = value
            elif event == zmq.EVENT_HANDSHAKE_SUCCEEDED and not self._has_event():
                self._open_stream()
        if self._stream is not None:
            self._stream.setblocking(False)
            # Only Linux itself has this count. gVisor takes TCP_CORK, but may never flush.
            self._corks = bytes_written(self._stream.fileno()) > 0
            if self._corks:
                self._stream.setsockopt(socket.IPPROTO_TCP, socket.TCP_CORK, 1)

    def _open_stream(self) -> None:
        """ZeroMQ reports a disconnect before it closes the descriptor. So a duplicate is of the
        right connection if no event follows it. Otherwise it may be of any file."""
        duplicate = os.dup(self._descriptor)
        if self._has_event():
            os.close(duplicate)
        else:
            self._stream = socket.socket(fileno=duplicate)

    def _close_stream(self) -> None:
        if self._stream is not None:
            self._stream.close()
            self._stream = None

    def close(self) -> None:
        self._close_stream()
        close_events(self._raw, self._events)
        self._raw.close(0)


def _write(stream: socket.socket, frame: bytes) -> bool:
    data = _ZMTP_HEADER.pack(_ZMTP_LONG, len(frame)) + frame
    if stream.send(data, _NO_SIGPIPE) == len(data):
        return True
    stream.shutdown(socket.SHUT_RDWR)  # nothing can follow half a frame
    return False
