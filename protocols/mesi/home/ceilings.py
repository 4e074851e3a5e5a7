"""Lets a durable cache with `max_bytes` take every write on full nodes.

Replicas have different limits, so the state machine cannot know that a node is full. The home
therefore follows such writes with an `Evict` back to a *ceiling*: the size that the cache had
before them.

That alone would leave a cache nothing if other data had taken the memory first. So a cache may grow
to a *floor*. A floor for each cache would have no bound, so the partition's evicting caches have
one together. Beyond it, a small cache grows at the cost of the largest.

Several evicting caches could also take all memory first. So they give way while a node is short.
"""

from __future__ import annotations

import heapq
from collections import Counter
from functools import partial

from ...limits.names import prefix_of
from ..messages import Evict
from .backend import Callback, Host, internal_command


class Ceilings:
    def __init__(self, home: Host) -> None:
        self._home = home
        self._ceilings: dict[str, int] = {}
        """By cache. It is kept while an `Evict` is under way, because the cache is larger then."""
        self._due: dict[str, None] = {}
        self._proposed: Counter[str] = Counter()
        self._growth = self._floor = 0
        """By how much the admitted writes have raised the ceilings, and the highest floor."""
        self._rows: dict[str, int] = {}
        """By cache, the memory of the largest row among those writes. It must stay."""
        self._large: dict[str, tuple[int, int]] = {}
        """By cache: its largest recent row, and how much more may be written until that is old."""

    def admit(self, cache: str, more: int, row: int, floor: int) -> None:
        """Arrange that a write evicts what it adds, or what exceeds the floor.

        `row` is the memory of its largest row. The largest recent one comes on top of the floor, so
        that a large write empties no cache, and the next small write does not evict it.
        """
        large, left = self._large.pop(cache, (0, 0))
        row, left = (large, left - more) if large > row and left >= more else (row, floor)
        if row > floor // 2:
            self._large[cache] = row, left
        before = self._size(cache)
        ceiling = self._ceilings[cache] = max(before, min(before + more, floor + row))
        self._growth += ceiling - before
        self._floor = max(self._floor, floor + row)
        self._rows[cache] = max(self._rows.get(cache, 0), row)
        self._due[cache] = None

    def give_way(self, most: int, kept: int) -> None:
        """Arrange to evict up to `most` bytes of what the caches have beyond `kept` together."""
        self._take_from_largest(most, kept + sum(row for row, _ in self._large.values()))

    def on_room(self) -> None:
        self._large.clear()

    def of(self, cache: str) -> int:
        """The memory at which the cache evicts at present."""
        return self._ceilings.get(cache, self._home.machine.share_of(cache))

    def propose(self) -> None:
        """Call it after the admitted writes have been proposed."""
        if not self._due:
            return
        if self._growth:
            self._take_from_largest(self._growth, self._floor)
        self._growth, self._floor, self._rows = 0, 0, {}
        home = self._home
        while self._due:
            cache, _ = self._due.popitem()
            self._proposed[cache] += 1
            command = internal_command(Evict(cache, self._ceilings[cache]))
            home.port.propose(home.group, command, Callback(home, partial(self._on_evicted, cache)))

    def _size(self, cache: str) -> int:
        table = self._home.machine.tables.get(cache)
        return self._ceilings.get(cache, 0 if table is None else table.memory)

    def _take_from_largest(self, most: int, kept: int) -> None:
        """Lower the largest ceilings by up to `most`, but not below `kept` together.

        A cache counts once for each cache of its prefix, so a program gains nothing by having many.
        """
        stored = self._home.machine.settings.items()
        evicting = [cache for cache, settings in stored if settings.durable and settings.max_bytes]
        sizes = {cache: size for cache in evicting if (size := self._size(cache))}
        excess = min(most, sum(sizes.values()) - kept)
        prefixes = {cache: prefix_of(cache) for cache in sizes}
        counts = Counter(prefixes.values())
        largest = [(-size * counts[prefixes[cache]], cache) for cache, size in sizes.items()]
        heapq.heapify(largest)
        while excess > 0 and largest:
            _, cache = heapq.heappop(largest)
            size = self._size(cache)
            # At most half, because another cache may then be the largest.
            if (taken := min(excess, (size + 1) // 2, size - self._rows.get(cache, 0))) > 0:
                excess -= taken
                self._ceilings[cache] = size - taken
                self._due[cache] = None
                heapq.heappush(largest, ((taken - size) * counts[prefixes[cache]], cache))

    def _on_evicted(self, cache: str, _: object) -> None:
        self._proposed[cache] -= 1
        if not self._proposed[cache]:
            del self._proposed[cache]
            if cache not in self._due:
                del self._ceilings[cache]
