"""A leader's timers, by key. Those that are not due cost nothing."""

from __future__ import annotations

import heapq
from typing import Generic, TypeVar

K = TypeVar("K", str, tuple[str, str])

SPARE_ENTRIES = 16


class Timers(Generic[K]):
    """Each key has at most one time."""

    def __init__(self) -> None:
        self._times: dict[K, int] = {}
        self._heap: list[tuple[int, K]] = []
        """It also has times that were replaced, but never as its first."""

    @property
    def first_us(self) -> int | None:
        return self._heap[0][0] if self._heap else None

    def set(self, key: K, at_us: int) -> None:
        if self._times.get(key) != at_us:
            self._times[key] = at_us
            heapq.heappush(self._heap, (at_us, key))
            self._tidy()

    def cancel(self, key: K) -> None:
        if self._times.pop(key, None) is not None:
            self._tidy()

    def take_due(self, time_us: int, most: int) -> list[K]:
        due: list[K] = []
        while self._heap and self._heap[0][0] <= time_us and len(due) < most:
            due.append(self._heap[0][1])
            self.cancel(due[-1])
        return due

    def _tidy(self) -> None:
        if len(self._heap) > 2 * len(self._times) + SPARE_ENTRIES:
            self._heap = sorted((at_us, key) for key, at_us in self._times.items())
        while self._heap and self._times.get(self._heap[0][1]) != self._heap[0][0]:
            heapq.heappop(self._heap)
