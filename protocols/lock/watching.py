"""Long-polling `Watch` requests, parked at the leader until there are events.

Only the request is kept. Each response carries a revision from which the client can resume, at any
leader.
"""

from __future__ import annotations

import msgspec

from ..plugin import CONTROL, Port, Request
from .messages import LockEvents, Watch
from .table import LockTable

LINGER_MAX_US = 2_000_000

PAUSE_S = 0.05
"""Minimum interval between scans of the events, which are costly on a busy table."""

WATCHERS_MAX = 1_000
"""Parked requests. Further ones are answered immediately."""


class _Watcher(msgspec.Struct):
    """A parked request that has no matching event up to revision `seen`."""

    request: Request
    prefix: str
    seen: int
    until_s: float


class Watchers:
    """The parked requests, in arrival order."""

    def __init__(self) -> None:
        self._waiting: list[_Watcher] = []
        self._seen = 0
        self._next_s = 0.0

    def deadline(self, table: LockTable, now: float) -> float | None:
        """When to call `serve`."""
        if not self._waiting:
            return None
        if table.events.revision != self._seen:
            return max(self._next_s, now)
        return min(watcher.until_s for watcher in self._waiting)

    def admit(self, port: Port, table: LockTable, request: Request, query: Watch) -> None:
        """Answer a request now or park it."""
        linger_s = min(query.linger_us, LINGER_MAX_US) / 1e6
        if len(self._waiting) >= WATCHERS_MAX:
            linger_s = 0.0
        watcher = _Watcher(request, query.prefix, query.after, port.now() + linger_s)
        if not self._try_reply(port, table, watcher):
            if not self._waiting:
                self._seen = table.events.revision
            self._waiting.append(watcher)

    def serve(self, port: Port, table: LockTable) -> None:
        """Answer the requests that have events or have timed out."""
        now = port.now()
        deadline = self.deadline(table, now)
        if deadline is None or deadline > now:
            return
        self._next_s, self._seen = now + PAUSE_S, table.events.revision
        waiting, self._waiting = self._waiting, []
        self._waiting = [one for one in waiting if not self._try_reply(port, table, one)]

    def _try_reply(self, port: Port, table: LockTable, watcher: _Watcher) -> bool:
        found = table.query(port.moment(CONTROL), Watch(watcher.prefix, watcher.seen))
        assert isinstance(found, LockEvents)
        watcher.seen = found.revision
        if not found.events and found.complete and port.now() < watcher.until_s:
            return False
        port.reply(watcher.request, [found])
        return True
