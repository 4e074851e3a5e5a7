"""Simulated time and the event queue."""

from __future__ import annotations

import heapq
from collections.abc import Callable
from typing import Any

from .violation import Violation

EVENTS_MAX = 2_000_000


class Scheduler:
    """Runs actions in time order. `events` counts those that ran."""

    def __init__(self) -> None:
        self.now = 0.0
        self.events = 0
        self._asleep_until_s = 0.0
        self.sleeps: list[tuple[float, float]] = []
        """The start and the end of each time that all machines were suspended."""
        self._heap: list[tuple[float, int, Callable[..., None], tuple[Any, ...]]] = []
        self._order = 0

    def at(self, time: float, action: Callable[..., None], *arguments: Any) -> None:
        """Call `action` at `time`. Ties run in the order they were scheduled."""
        self._order += 1
        at = time if time > self.now else self.now
        heapq.heappush(self._heap, (at, self._order, action, arguments))

    def fail(self, error: BaseException) -> None:
        """End the run from code whose errors an event loop would catch."""

        def throw() -> None:
            raise error

        self.at(self.now, throw)

    def run_until(self, end: float) -> None:
        heap, pop = self._heap, heapq.heappop
        while heap and heap[0][0] <= end:
            self.now, _, action, arguments = pop(heap)
            self.events += 1
            action(*arguments)
            if self.events > EVENTS_MAX:
                raise Violation(f"{self.events} events: probably a livelock")
        self.now = end

    @property
    def asleep(self) -> bool:
        """All machines are suspended."""
        return self.now < self._asleep_until_s

    @property
    def awake_s(self) -> float:
        """The earliest time at which the machines are not suspended."""
        return max(self.now, self._asleep_until_s)

    def suspend(self, seconds: float) -> None:
        """Mark all machines as suspended. Time goes on."""
        self._asleep_until_s = self.now + seconds
        self.sleeps.append((self.now, self._asleep_until_s))
