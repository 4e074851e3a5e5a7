"""A cacher's lines: one LRU cache per cache name, with "" as the default."""

from __future__ import annotations

from collections import Counter
from collections.abc import Callable, Iterable, Iterator
from typing import Any

from ..messages import Name
from .eviction import POLICIES, Eviction, Lease, LruCache

SWEEP_MAX = 500
"""Invalidated lines that are freed in one turn."""


class LineTable:
    def __init__(self, clock: Callable[[], float]) -> None:
        self.by_cache: dict[str, LruCache] = {}
        self.unswept: dict[LruCache, None] = {}
        """Those that may have invalidated lines to free."""
        self._clock = clock
        self._removed_hits = self._removed_evictions = 0

    def open(self, cache: str = "", capacity: int = 100, eviction: Eviction = "lru") -> LruCache:
        found = self.by_cache.get(cache)
        if found is None:
            found = self.by_cache[cache] = POLICIES[eviction](capacity, self._clock)
        found.capacity = max(found.capacity, capacity)
        return found

    def find(self, cache: str) -> LruCache | None:
        return self.by_cache.get(cache) or self.by_cache.get("")

    def of(self, name: Name) -> LruCache:
        """Return where a line belongs, creating the default if necessary."""
        return self.by_cache.get(name[0]) or self.by_cache.get("") or self.open()

    def invalidate(self, cache: str, group: int, floor: int) -> None:
        lru = self.find(cache)
        if lru is not None:
            lru.invalidate(cache, group, floor)
            self.unswept[lru] = None

    def sweep(self) -> None:
        steps = SWEEP_MAX
        for lru in list(self.unswept):
            steps = lru.sweep(steps)
            if not steps:
                return
            del self.unswept[lru]

    def remove(self, cache: str) -> None:
        """Forget an LRU cache that was closed."""
        lru = self.by_cache.pop(cache)
        self.unswept[lru] = None
        self._removed_hits += lru.hits
        self._removed_evictions += lru.evictions

    def reset(self) -> None:
        for cache, lru in list(self.by_cache.items()):
            self.by_cache[cache] = type(lru)(lru.capacity, self._clock)

    def capacity(self) -> int:
        return sum(lru.capacity for lru in self.by_cache.values())

    def hits(self) -> int:
        return self._removed_hits + sum(lru.hits for lru in self.by_cache.values())

    def by_state(self) -> Iterator[Counter[str]]:
        for lru in list(self.by_cache.values()):
            yield from lru.by_state()

    def status(self, states: list[Counter[str]]) -> dict[str, Any]:
        evictions = sum(lru.evictions for lru in self.by_cache.values())
        return {
            "lines": {letter: sum(state[letter] for state in states) for letter in "MES"},
            "capacity": self.capacity(),
            "evictions": self._removed_evictions + evictions,
        }

    def check(self, leases: Iterable[Lease]) -> None:
        counted: dict[Lease, int] = {}
        for lru in self.by_cache.values():
            lru.check()
        for lru in dict.fromkeys(self.by_cache.values()) | self.unswept:
            for line in lru.lines.values():
                counted[line.lease] = counted.get(line.lease, 0) + 1
        for lease in leases:
            assert lease.lines == counted.get(lease, 0)
