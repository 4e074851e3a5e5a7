"""Bounds the bytes that wait in libzmq for clients that do not read.

libzmq limits only the number of messages, which suffices for small ones. For large ones, we compare
what was sent with what the other end has acknowledged. Without that count, a connection
has caught up whenever it is writable, because libzmq queues only what the kernel does not take.

One message for each of hundreds of clients can exceed a small node's memory, so their total has a
bound too. Senders that can wait ask `can_send` first:

| Of the allowance is in use | What happens |
|---|---|
| half | Connections with a backlog wait |
| three quarters | All wait, and the connections that make no progress are closed |
| all | Large messages are dropped |

Slow readers of large values can hold all of that for long. So a modest message is exempt, as long
as the modest backlogs take less than a quarter.
"""

from __future__ import annotations

import math
import select
from collections import Counter, OrderedDict
from collections.abc import Callable
from dataclasses import dataclass

from ..timers import monotonic
from ..zeromq.tcp_info import bytes_acked
from .allowance import Allowance

SMALL_BYTES = 4 * 1024
"""Messages up to this size are not counted."""

MODEST_BYTES = 256 * 1024

RESERVED_BYTES = 1024 * 1024
"""A connection is behind if more than this is unacknowledged."""

BACKLOG_BYTES = 128 * 1024 * 1024
"""The limit for all connections that are behind, together."""

STALLED_S = 0.5
"""A connection makes no progress if it has acknowledged nothing for this long."""

REFRESH_S_PER_CONNECTION = 0.000_1
"""The pause after the backlogs were updated, which bounds that work's share of the CPU."""


@dataclass(slots=True)
class _Connection:
    """`backlog` was unacknowledged when the kernel's count was `acked`. Acknowledgements of small
    messages lower it too, so it errs on the low side."""

    descriptor: int
    backlog: int = 0
    acked: int = 0


class SendLimit:
    """Guards the connections of one role. It keeps one entry per descriptor."""

    def __init__(
        self,
        counters: Counter[str],
        send: Callable[[bytes, bytes], bool],
        disconnect: Callable[[bytes], None] | None = None,
        *,
        allowance: Allowance | None = None,
    ) -> None:
        """`send` gives libzmq a message for a route, and returns whether it was taken.

        Without `disconnect`, no connection is closed, as for a link that many clients share.
        """
        self._total_bytes = math.inf
        self._counters, self._send = counters, send
        self._disconnect = disconnect
        self._connections: dict[bytes, _Connection] = {}
        self._routes: dict[int, bytes] = {}
        self._behind: OrderedDict[bytes, int] = OrderedDict()
        """Backlogs by route, the least recently updated first."""
        self._behind_bytes = 0
        self._progress_at: dict[bytes, float] = {}
        """For each route with any backlog, when that began or last fell."""
        self._unacknowledged_bytes = 0
        self._modest_bytes = 0
        """The sum of the backlogs up to `MODEST_BYTES`."""
        self._refresh_at = 0.0
        if allowance is not None:
            allowance.follow(self._on_limit)
            allowance.count(self._measure)

    def _on_limit(self, limit: int) -> None:
        self._total_bytes = limit

    def _measure(self) -> int:
        """Update all backlogs, and return their sum."""
        for route in list(self._progress_at):
            self._has_caught_up(route)
        return self._unacknowledged_bytes

    def on_route(self, route: bytes, descriptor: int) -> None:
        for replaced in (self._routes.get(descriptor, b""), route):
            if replaced in self._connections:
                self._set_backlog(replaced, 0)
                del self._routes[self._connections.pop(replaced).descriptor]
        self._routes[descriptor] = route
        self._connections[route] = _Connection(descriptor)

    def can_send(self, route: bytes | None = None, size: float = math.inf) -> bool:
        """Whether a large message should be sent now, to this route or to any."""
        if self._is_below(self._total_bytes / 2) or self._is_exempt(route, size):
            return True
        if route in self._progress_at:
            return False
        return self._unacknowledged_bytes < self._crowded_bytes

    def send(self, route: bytes, message: bytes) -> bool:
        """Return False if the message was dropped."""
        if len(message) <= SMALL_BYTES:
            return self._send(route, message)
        fits = self._is_below(self._total_bytes) or self._is_exempt(route, len(message))
        if not (fits and self._is_within_limit(route)):
            self._counters["send_full"] += 1
            return False
        if sent := self._send(route, message):
            self._on_sent(route, len(message))
        return sent

    def _is_exempt(self, route: bytes | None, size: float) -> bool:
        backlog = self._connections[route].backlog if route in self._progress_at else 0
        return backlog + size <= MODEST_BYTES and self._modest_bytes < self._total_bytes / 4

    @property
    def _crowded_bytes(self) -> float:
        return self._total_bytes * 3 / 4

    def _is_below(self, limit_bytes: float) -> bool:
        """Whether all backlogs together are. They are updated only if they seem not to be."""
        if self._unacknowledged_bytes >= limit_bytes and monotonic() >= self._refresh_at:
            self._refresh()
        return self._unacknowledged_bytes < limit_bytes

    def _refresh(self) -> None:
        self._measure()
        now = monotonic()
        self._refresh_at = now + len(self._progress_at) * REFRESH_S_PER_CONNECTION
        if self._disconnect is None or self._unacknowledged_bytes < self._crowded_bytes:
            return
        for route, progress_at in list(self._progress_at.items()):
            if progress_at <= now - STALLED_S:
                self._disconnect(route)
                self._set_backlog(route, 0)
                self._counters["send_full"] += 1

    def _is_within_limit(self, route: bytes) -> bool:
        """Whether a connection's own backlog allows a large message."""
        if route not in self._behind or self._has_caught_up(route):
            return True
        limit_bytes = min(BACKLOG_BYTES, self._total_bytes)
        # A connection gets at most as much as is still free, so that it leaves some for others.
        while self._behind.get(route, 0) > max(0, limit_bytes - self._behind_bytes):
            # Others may have read or left since their last message.
            if not self._has_caught_up(next(iter(self._behind))):
                return False
        return True

    def _on_sent(self, route: bytes, size: int) -> None:
        """Count a large message that libzmq took. One that it refused is never acknowledged."""
        if (connection := self._connections.get(route)) is not None:
            self._set_backlog(route, connection.backlog + size)

    def _has_caught_up(self, route: bytes) -> bool:
        """Update a backlog from the kernel's count."""
        connection = self._connections[route]
        acked = bytes_acked(connection.descriptor)
        if acked and acked >= connection.acked:
            self._set_backlog(route, max(0, connection.backlog - (acked - connection.acked)))
            connection.acked = acked
        else:  # not counted, closed, or reused by another socket
            self._set_backlog(route, connection.backlog if _is_full(connection.descriptor) else 0)
        return route not in self._behind

    def _set_backlog(self, route: bytes, backlog: int) -> None:
        connection = self._connections[route]
        if not backlog:
            self._progress_at.pop(route, None)
        elif backlog < connection.backlog or not connection.backlog:
            self._progress_at[route] = monotonic()
        self._unacknowledged_bytes += backlog - connection.backlog
        self._modest_bytes += _if_modest(backlog) - _if_modest(connection.backlog)
        connection.backlog = backlog
        self._behind_bytes -= self._behind.pop(route, 0)
        if backlog > RESERVED_BYTES:
            self._behind[route] = backlog
            self._behind_bytes += backlog


def _if_modest(backlog: int) -> int:
    return backlog if backlog <= MODEST_BYTES else 0


def _is_full(descriptor: int) -> bool:
    poller = select.poll()
    poller.register(descriptor, select.POLLOUT)
    return not poller.poll(0)
