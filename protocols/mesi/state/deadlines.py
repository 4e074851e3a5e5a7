"""An index of names by expiry time: the keys of a cache, or the caches of a partition.

It is derived from the rows and is not replicated. It has the design of `SortedKeys`, but keeps
deadlines and names in separate columns. So an entry takes 16 bytes and no object of its own.
"""

from __future__ import annotations

from array import array
from bisect import bisect_left, bisect_right
from collections.abc import Iterable, Iterator

CHUNK = 256
"""A chunk is split when it has twice this many entries."""


class Deadlines:
    """(deadline, name) pairs in ascending order."""

    __slots__ = ("_bounds", "chunks", "count", "first_us")

    def __init__(self) -> None:
        self.count = 0
        self.first_us = 0
        """The earliest deadline, or 0."""
        self.chunks: list[tuple[array[int], list[str]]] = []
        self._bounds: list[tuple[int, str]] = []
        """The highest pair that belongs in each chunk but the last."""

    def __iter__(self) -> Iterator[tuple[int, str]]:
        for times, names in self.chunks:
            yield from zip(times, names, strict=True)

    def add(self, deadline_us: int, name: str) -> None:
        if not self.chunks:
            self.chunks.append((array("q"), []))
        times, names = self.chunks[-1]
        if times and deadline_us > times[-1]:  # as in a cache with one TTL
            number, place = len(self._bounds), len(times)
        else:
            number, place = self._find(deadline_us, name)
            times, names = self.chunks[number]
        times.insert(place, deadline_us)
        names.insert(place, name)
        if len(names) >= 2 * CHUNK:
            self._split(number)
        self.count += 1
        if number == place == 0:
            self.first_us = deadline_us

    def add_all(self, unsorted: Iterable[tuple[int, str]]) -> None:
        """Add pairs. Those that belong between the same two neighbours are inserted together."""
        pairs = sorted(unsorted)
        if not pairs:
            return
        if not self.chunks:
            self.chunks.append((array("q"), []))
        new_times = array("q", [pair[0] for pair in pairs])
        new_names = [pair[1] for pair in pairs]
        start = 0
        while start < len(pairs):
            number, place = self._find(*pairs[start])
            times, names = self.chunks[number]
            if place < len(names):
                stop = bisect_right(pairs, (times[place], names[place]), start)
            elif number < len(self._bounds):
                stop = bisect_right(pairs, self._bounds[number], start)
            else:
                stop = len(pairs)
            times[place:place] = new_times[start:stop]
            names[place:place] = new_names[start:stop]
            while len(self.chunks[number][1]) >= 2 * CHUNK:
                self._split(number)
                number += 1
            start = stop
        self.count += len(pairs)
        self.first_us = self.chunks[0][0][0]

    def _split(self, number: int) -> None:
        times, names = self.chunks[number]
        parts = (times[:CHUNK], names[:CHUNK]), (times[CHUNK:], names[CHUNK:])
        self.chunks[number : number + 1] = parts
        self._bounds.insert(number, (times[CHUNK - 1], names[CHUNK - 1]))

    def remove(self, deadline_us: int, name: str) -> str:
        """Remove a pair, which must exist. Return the string object that it had."""
        number, place = self._find(deadline_us, name)
        times, names = self.chunks[number]
        found_us, found = times.pop(place), names.pop(place)
        assert found_us == deadline_us and found == name, name
        if not names:
            del self.chunks[number]
            if self._bounds:
                del self._bounds[min(number, len(self._bounds) - 1)]
        elif len(names) in (CHUNK // 4, CHUNK // 16):
            self.chunks[number] = times[:], names  # An array does not shrink by itself.
        self.count -= 1
        if number == place == 0:
            self.first_us = self.chunks[0][0][0] if self.chunks else 0
        return found

    def _find(self, deadline_us: int, name: str) -> tuple[int, int]:
        """The chunk in which a pair belongs, and its place there."""
        number = bisect_left(self._bounds, (deadline_us, name))
        times, names = self.chunks[number]
        start = bisect_left(times, deadline_us)
        return number, bisect_left(names, name, start, bisect_right(times, deadline_us, start))

    def due(self, time_us: int) -> Iterator[tuple[int, str]]:
        for deadline_us, name in self:
            if deadline_us > time_us:
                return
            yield deadline_us, name

    def next_us(self, period_us: int) -> int | None:
        """The end of the period with the earliest deadline. Waiting for it gathers expiries."""
        return (self.first_us // period_us + 1) * period_us if self.count else None
