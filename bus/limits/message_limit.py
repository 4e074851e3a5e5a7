"""Closes connections that send a message without end.

libzmq limits the size of a part and the number of messages, but not the parts of a message, and
delivers nothing before the last one. So we compare the kernel's count of a connection's bytes with
the messages delivered from it. Where the kernel has no such count, nothing is closed.
"""

from __future__ import annotations

import asyncio
import time
from collections.abc import Sequence
from dataclasses import dataclass
from itertools import islice

from ..connections.loop_socket import LoopSocket, SocketSet
from ..zeromq.tcp_info import bytes_read

WATCH_BYTES = 1024 * 1024
"""A connection is watched each time it has sent this much. Until then, messages cost nothing."""

CHECK_S, RECHECK_S, CHECK_PER_CONNECTION_S = 0.035, 0.005, 0.000_5
"""Time between checks, and the same while a check is `urgent`. It grows with the connections that
were checked, as the cost does."""

PAUSE_MAX_S = 0.2
"""The longest time between two passes over all active connections."""

TURN_WAIT_S = 0.125
"""How long a check that is due waits for a turn. With `CHECK_S`, it spans the interval of an idle
node's heartbeats."""

CONNECTIONS_PER_CHECK = 100
"""Besides the watched ones. A thousand at once would block the loop for a heartbeat interval."""

CHECKS_PER_SCAN = 500
"""One in so many checks includes the connections that seem idle."""


@dataclass
class _Watch:
    connection: int
    exceeded_at: int | None = None
    """The socket's message count when the connection was first seen above the limit."""


class MessageLimit:
    """Guards one bound socket. An XPUB reports no messages, which makes `limit` a bound on all
    that a connection sends; libzmq keeps every subscription."""

    def __init__(self, owner: SocketSet, guarded: LoopSocket, limit: int) -> None:
        self._owner, self._socket, self._limit = owner, guarded, limit + WATCH_BYTES
        self._marks: dict[int, int] = {}
        """By connection, the bytes it had sent when it was last put under watch."""
        self._watched: dict[int, _Watch] = {}
        """By descriptor, the connections that have completed no message since their mark."""
        self._messages = self._checks = 0
        self._due: dict[int, None] = {}
        """The descriptors that wait for a check, oldest first."""
        self.urgent = False
        """Whether the last check left some due, or found that a watched one had sent more."""

    def check(self) -> int:
        """Close the connections above the limit. Return how many were checked."""
        active = self._socket.monitor.take_active()
        self._checks += 1
        if not (active or self._due or self._watched) and self._checks % CHECKS_PER_SCAN:
            self.urgent = False
            return 0
        connections = self._socket.monitor.connections()
        self._watched = {
            d: watch for d, watch in self._watched.items() if connections.get(d) == watch.connection
        }
        self._due.update(dict.fromkeys(active))
        if self._checks % CHECKS_PER_SCAN == 0:
            self._marks = {n: self._marks[n] for n in connections.values() if n in self._marks}
            self._due.update(dict.fromkeys(connections))
        descriptors = {*islice(self._due, CONNECTIONS_PER_CHECK), *self._watched}
        for descriptor in descriptors:
            self._due.pop(descriptor, None)
            if (connection := connections.get(descriptor)) is None:
                continue
            sent = bytes_read(descriptor) - self._marks.get(connection, 0)
            watch = self._watched.get(descriptor)
            if watch is None:
                if sent > WATCH_BYTES:
                    self._marks[connection] = self._marks.get(connection, 0) + sent
                    self._watched[descriptor] = _Watch(connection)
            elif sent > self._limit and self._has_no_message(watch, len(connections)):
                self._socket.monitor.disconnect(descriptor, connection)
                self._owner.counters["message_too_long"] += 1
        self._socket.on_message = self._on_message if self._watched else None
        self.urgent = bool(self._due) or not self._watched.keys().isdisjoint(active)
        return len(descriptors)

    def _has_no_message(self, watch: _Watch, connections: int) -> bool:
        """Rule out a backlog of complete messages. libzmq reads its connections in turn."""
        if watch.exceeded_at is None:
            watch.exceeded_at = self._messages
        self._owner.touch()
        return not self._socket.poll() or self._messages > watch.exceeded_at + 2 * connections

    def _on_message(self, descriptor: int) -> None:
        self._messages += 1
        self._watched.pop(descriptor, None)
        if not self._watched:
            self._socket.on_message = None


class LimitChecks:
    """Checks the limits of a node's sockets, at little cost while libzmq has little to do.

    A check rides on a turn of the node if one comes in time, which saves waking the loop. The
    pause before it must also have passed in the CPU time of the process's other threads. An
    endless message keeps libzmq busy, so that time passes quickly.
    """

    def __init__(self, loop: asyncio.AbstractEventLoop, limits: Sequence[MessageLimit]) -> None:
        self._loop = loop
        self._limits = limits
        self._due_at = 0.0
        self._due_cpu_s = 0.0
        self._urgent = False
        self._checked = 0
        """The connections that were checked since the last check that was not urgent."""
        self._timer = loop.call_later(CHECK_S, self._check)

    def on_turn(self) -> None:
        if time.monotonic() >= self._due_at:
            self._check()

    def _check(self) -> None:
        delay_s = CHECK_S
        cpu_s = time.process_time() - time.thread_time()
        if self._urgent or cpu_s >= self._due_cpu_s:
            checked = max([limit.check() for limit in self._limits])
            self._checked = checked + (self._checked if self._urgent else 0)
            self._urgent = any(limit.urgent for limit in self._limits)
            pause_s = min(CHECK_S + self._checked * CHECK_PER_CONNECTION_S, PAUSE_MAX_S)
            self._due_cpu_s = cpu_s + pause_s
            delay_s = (RECHECK_S if self._urgent else CHECK_S) + checked * CHECK_PER_CONNECTION_S
        self._due_at = time.monotonic() + delay_s
        self._timer.cancel()
        wait_s = 0 if self._urgent else TURN_WAIT_S
        self._timer = self._loop.call_later(delay_s + wait_s, self._check)

    def close(self) -> None:
        self._timer.cancel()
