"""The leader's periodic search of the whole wait-for graph, one bounded slice per turn.

The sweep only reports cycles; the table verifies them. A deadlock lasts until it is broken, so one
that exists when a sweep starts is found despite concurrent changes.
"""

from __future__ import annotations

from collections.abc import Mapping

from ..plugin import SessionId
from .claims import ClaimIndex
from .deadlock import Search, victim_of
from .messages import BreakDeadlock

PERIOD_S = 5.0
"""Interval between the starts of two sweeps."""

AFTER_DEADLOCK_S = 0.5
"""The pause after a sweep that found cycles. Breaking one can leave another among its owners."""

SLICE = 2_000
"""Visits per turn: a few milliseconds."""

EDGES_MAX = 2_000
"""Longer cycles are ignored, because verifying one would make a command too slow."""


class Sweep:
    """Schedules sweeps and holds the one in progress."""

    def __init__(self) -> None:
        self.count = 0
        self._next_s = 0.0
        self._search: Search | None = None
        self._found: list[BreakDeadlock] = []

    def deadline(self, index: ClaimIndex, now: float) -> float | None:
        """When to call `advance`: now during a sweep, None while nothing waits."""
        if self._search is not None:
            return now
        return self._next_s if index.waits or index.upgrading else None

    def advance(
        self, index: ClaimIndex, alive: Mapping[SessionId, object], now: float
    ) -> list[BreakDeadlock]:
        """Run one slice. The last slice returns the cycles found."""
        deadline = self.deadline(index, now)
        if deadline is None or deadline > now:
            return []
        if self._search is None:
            self._next_s = now + PERIOD_S
            self._search, self._found = Search(index, alive, index.owners), []
        search, steps = self._search, SLICE
        while steps > 0 and not search.finished:
            before = search.visited
            cycle = search.advance(steps)
            steps -= search.visited - before
            if cycle is not None:
                search.skip(victim_of(cycle))
                if len(cycle) <= EDGES_MAX:
                    edges = tuple((w.name, w.number, c.number) for w, c in cycle)
                    self._found.append(BreakDeadlock(edges))
        if not search.finished:
            return []
        self.count += 1
        self.reset()
        if self._found:
            self.repeat(now + AFTER_DEADLOCK_S)
        return self._found

    def repeat(self, at: float) -> None:
        """Sweep again by `at`."""
        self._next_s = min(self._next_s, at)

    def reset(self) -> None:
        """Discard the sweep in progress."""
        self._search = None
