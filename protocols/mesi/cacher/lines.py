"""A cacher's lines: one LRU cache per cache name, with "" as the default."""

from __future__ import annotations

from collections.abc import Callable, Iterable
from typing import Any

from ..eviction import CAPACITY, SHELVES, Eviction, Lease, Shelf
from ..messages import Name


class LineTable:
    def __init__(self, clock: Callable[[], float]) -> None:
        self.by_cache: dict[str, Shelf] = {}
        self._clock = clock
        self._removed_hits = self._removed_evictions = 0

    def open(self, cache: str = "", capacity: int = 100, eviction: Eviction = "lru") -> Shelf:
        found = self.by_cache.get(cache)
        if found is None:
            found = self.by_cache[cache] = SHELVES[eviction](capacity, self._clock)
        found.capacity = max(found.capacity, capacity)
        return found

    def find(self, cache: str) -> Shelf | None:
        return self.by_cache.get(cache) or self.by_cache.get("")

    def of(self, name: Name) -> Shelf:
        """Return where a line belongs, creating the default if necessary."""
        return self.by_cache.get(name[0]) or self.by_cache.get("") or self.open()

    def remove(self, cache: str) -> None:
        shelf = self.by_cache.pop(cache)
        shelf.capacity = 0  # Tells callers with a reference to open it again.
        for name in list(shelf.lines):
            shelf.drop(name, CAPACITY)
        self._removed_hits += shelf.hits
        self._removed_evictions += shelf.evictions

    def reset(self) -> None:
        for cache, shelf in list(self.by_cache.items()):
            self.by_cache[cache] = type(shelf)(shelf.capacity, self._clock)

    def capacity(self) -> int:
        return sum(shelf.capacity for shelf in self.by_cache.values())

    def hits(self) -> int:
        return self._removed_hits + sum(shelf.hits for shelf in self.by_cache.values())

    def status(self) -> dict[str, Any]:
        states = [shelf.by_state() for shelf in self.by_cache.values()]
        evictions = sum(shelf.evictions for shelf in self.by_cache.values())
        return {
            "lines": {letter: sum(state[letter] for state in states) for letter in "MES"},
            "capacity": self.capacity(),
            "evictions": self._removed_evictions + evictions,
        }

    def check(self, leases: Iterable[Lease]) -> None:
        counted: dict[Lease, int] = {}
        for shelf in self.by_cache.values():
            shelf.check()
            for line in shelf.lines.values():
                counted[line.lease] = counted.get(line.lease, 0) + 1
        for lease in leases:
            assert lease.lines == counted.get(lease, 0)
