"""Sorted pairs of integers: the design of `SortedKeys`, in a quarter of its memory."""

from __future__ import annotations

from array import array
from bisect import bisect_left, bisect_right
from collections.abc import Iterable, Iterator, Sequence

CHUNK = 512
"""Chunks have between a quarter of this length and twice this length, unless there is only one."""

TRIM_EVERY = 32
"""An array that loses its items one by one keeps its capacity, so it is copied this often."""


class SortedPairs:
    """`count` pairs (major, minor), smallest first. One that is added twice is held twice. `codes`
    are the two `array` type codes."""

    __slots__ = ("_bounds", "_chunks", "_codes", "count")

    def __init__(self, codes: str) -> None:
        self.count = 0
        self._codes = codes
        self._chunks: list[tuple[array[int], array[int]]] = []
        self._bounds: list[tuple[int, int]] = []
        """The last pair of each chunk but the last."""

    def __len__(self) -> int:
        return self.count

    def __iter__(self) -> Iterator[tuple[int, int]]:
        for majors, minors in self._chunks:
            yield from zip(majors, minors, strict=True)

    @property
    def first(self) -> tuple[int, int]:
        """The smallest; there must be one."""
        majors, minors = self._chunks[0]
        return majors[0], minors[0]

    def find(self, major: int) -> int | None:
        """The smallest minor that is paired with `major`."""
        if not self.count:
            return None
        majors, minors = self._chunks[bisect_left(self._bounds, (major, 0))]
        slot = bisect_left(majors, major)
        return minors[slot] if slot < len(majors) and majors[slot] == major else None

    def starting_at(self, major: int, minor: int = 0) -> Iterator[tuple[int, int]]:
        """Yield the pairs that are not smaller than this one."""
        if self.count:
            start, slot = self._locate(major, minor)
            for place in range(start, len(self._chunks)):
                majors, minors = self._chunks[place]
                yield from zip(majors[slot:], minors[slot:], strict=True)
                slot = 0

    def below(self, major: int, minor: int) -> Iterator[tuple[int, int]]:
        """Yield the pairs that are smaller than this one, the largest first."""
        if self.count:
            place, slot = self._locate(major, minor)
            while place >= 0:
                majors, minors = self._chunks[place]
                for earlier in range(slot - 1, -1, -1):
                    yield majors[earlier], minors[earlier]
                place -= 1
                slot = len(self._chunks[place][0])

    def first_from(self, major: int) -> tuple[int, int] | None:
        """The smallest pair with at least this major."""
        if not self.count:
            return None
        place, slot = self._locate(major, 0)
        majors, minors = self._chunks[place]
        return (majors[slot], minors[slot]) if slot < len(majors) else None

    def with_minor_above(self, bound: int) -> Iterator[tuple[int, int]]:
        for majors, minors in self._chunks:
            if max(minors) > bound:
                yield from (pair for pair in zip(majors, minors, strict=True) if pair[1] > bound)

    def add(self, major: int, minor: int = 0) -> None:
        self.count += 1
        if self.count == 1:
            self._chunks.append((array(self._codes[0], [major]), array(self._codes[1], [minor])))
            return
        majors, minors = self._chunks[-1]
        if (major, minor) >= (majors[-1], minors[-1]):
            place, slot = len(self._bounds), len(majors)
        else:
            place, slot = self._locate(major, minor)
            majors, minors = self._chunks[place]
        majors.insert(slot, major)
        minors.insert(slot, minor)
        if len(majors) > 2 * CHUNK:
            self._split(place)

    def add_new(self, majors: Sequence[int], minors: Sequence[int]) -> bool:
        """Add pairs with one search each. Add none, and return False, if a major would repeat."""
        chunks, bounds = self._chunks, self._bounds
        for added, (major, minor) in enumerate(zip(majors, minors, strict=True)):
            if not chunks:
                self.add(major, minor)
                continue
            place = bisect_left(bounds, (major, 0))
            own_majors, own_minors = chunks[place]
            slot, length = bisect_left(own_majors, major), len(own_majors)
            if slot < length and own_majors[slot] == major:
                for pair in zip(majors[:added], minors, strict=False):
                    self.remove(*pair)
                return False
            own_majors.insert(slot, major)
            own_minors.insert(slot, minor)
            self.count += 1
            if length >= 2 * CHUNK:
                self._split(place)
        return True

    def add_all(self, unsorted: Iterable[tuple[int, int]]) -> None:
        """Add pairs. Those that belong between the same two neighbours are inserted together."""
        pairs = sorted(unsorted)
        if pairs and not self.count:
            self.add(*pairs.pop(0))
        new_majors = array(self._codes[0], [pair[0] for pair in pairs])
        new_minors = array(self._codes[1], [pair[1] for pair in pairs])
        start = 0
        while start < len(pairs):
            place, slot = self._locate(*pairs[start])
            majors, minors = self._chunks[place]
            stop = len(pairs)
            if slot < len(majors):
                stop = bisect_right(pairs, (majors[slot], minors[slot]), start)
            majors[slot:slot] = new_majors[start:stop]
            minors[slot:slot] = new_minors[start:stop]
            while len(self._chunks[place][0]) > 2 * CHUNK:
                self._split(place)
                place += 1
            start = stop
        self.count += len(pairs)

    def remove(self, major: int, minor: int = 0) -> None:
        """Remove a pair, which must exist."""
        place = slot = 0
        majors, minors = self._chunks[0]
        if majors[0] != major or minors[0] != minor:
            place, slot = self._locate(major, minor)
            majors, minors = self._chunks[place]
            assert majors[slot] == major and minors[slot] == minor, (major, minor)
        del majors[slot], minors[slot]
        self.count -= 1
        if not self.count:
            self._chunks.clear()
            return
        length = len(majors)
        if slot == length and place < len(self._bounds):
            self._bounds[place] = majors[-1], minors[-1]
        if 4 * length <= CHUNK and self._bounds:
            self._merge(max(0, place - 1))
        elif length % TRIM_EVERY == 0:
            self._chunks[place] = majors[:], minors[:]

    def _locate(self, major: int, minor: int) -> tuple[int, int]:
        """The chunk and slot of the first pair that is not smaller."""
        place = bisect_left(self._bounds, (major, minor))
        majors, minors = self._chunks[place]
        slot = bisect_left(majors, major)
        if slot < len(majors) and majors[slot] == major and minors[slot] < minor:
            slot = bisect_left(minors, minor, slot, bisect_right(majors, major, slot))
        return place, slot

    def _split(self, place: int) -> None:
        majors, minors = self._chunks[place]
        self._chunks[place] = majors[:CHUNK], minors[:CHUNK]
        self._chunks.insert(place + 1, (majors[CHUNK:], minors[CHUNK:]))
        self._bounds.insert(place, (majors[CHUNK - 1], minors[CHUNK - 1]))

    def _merge(self, place: int) -> None:
        """Join a chunk and the next."""
        left, right = self._chunks[place], self._chunks.pop(place + 1)
        self._chunks[place] = left[0] + right[0], left[1] + right[1]
        del self._bounds[place]
        if len(self._chunks[place][0]) > 2 * CHUNK:
            self._split(place)
