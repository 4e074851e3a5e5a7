"""Locks that grant nothing until the leader proposes `ResumeGranting`.

A lock is deferred for the lock delay of an expired holder, or when a command runs out of budget.
The same class keeps the timeouts of grants, for which the leader proposes `ExpireLock`.
"""

from __future__ import annotations

import heapq
from collections.abc import Callable

from ..plugin import Internal
from .messages import ResumeGranting

_HEAP_SLACK = 1_000


class Deferrals:
    """`until` maps locks to deadlines in log time and is replicated. The heap is derived."""

    def __init__(self, command: Callable[[str, int], Internal] = ResumeGranting) -> None:
        """`command` takes a lock and its deadline."""
        self._command = command
        self.until: dict[str, int] = {}
        self._heap: list[tuple[int, str]] = []

    def defer(self, name: str, deadline_us: int) -> None:
        self.until[name] = deadline_us
        if len(self._heap) > 2 * len(self.until) + _HEAP_SLACK:
            self.rebuild()
        else:
            heapq.heappush(self._heap, (deadline_us, name))

    def open(self, name: str, deadline_us: int, time_us: int) -> bool:
        """End a deferral, unless its deadline has changed or has not passed."""
        if self.until.get(name) != deadline_us or deadline_us > time_us:
            return False
        del self.until[name]
        return True

    def next_us(self) -> int | None:
        """The log time at which the next deferral ends, if there is one."""
        self._drop_stale()
        return self._heap[0][0] if self._heap else None

    def due(self, time_us: int, limit: int) -> list[Internal]:
        """Return up to `limit` commands for locks whose deadline has passed, earliest first."""
        found: list[tuple[int, str]] = []
        while len(found) < limit:
            self._drop_stale()
            if not self._heap or self._heap[0][0] > time_us:
                break
            first = heapq.heappop(self._heap)
            while self._heap and self._heap[0] == first:
                heapq.heappop(self._heap)  # deferred twice with the same deadline
            found.append(first)
        for entry in found:
            heapq.heappush(self._heap, entry)
        return [self._command(name, deadline_us) for deadline_us, name in found]

    def rebuild(self) -> None:
        self._heap = [(deadline_us, name) for name, deadline_us in self.until.items()]
        heapq.heapify(self._heap)

    def _drop_stale(self) -> None:
        """Pop heap entries for locks that were opened or deferred again."""
        heap = self._heap
        while heap and self.until.get(heap[0][1]) != heap[0][0]:
            heapq.heappop(heap)

    def check(self) -> None:
        heap = set(self._heap)
        assert all((deadline, name) in heap for name, deadline in self.until.items())
