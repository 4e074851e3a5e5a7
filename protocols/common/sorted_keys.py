"""A sorted set of message ranks or cache keys, stored as a list of short sorted lists.

Adding, removing and finding a key take nearly constant time, and removal leaves no tombstone.
`sortedcontainers.SortedList` has the same design, but measured twice as slow per operation and 45 %
larger when holding one key. That matters because every message group has its own instance.
"""

from __future__ import annotations

from bisect import bisect_left, bisect_right, insort
from collections.abc import Iterator
from typing import Generic, TypeVar

CHUNK = 512
"""Target length of the inner lists."""


K = TypeVar("K", int, str)


class SortedKeys(Generic[K]):
    """Keys, smallest first. One that is added twice is held twice."""

    __slots__ = ("_chunks", "_lasts")

    def __init__(self) -> None:
        self._chunks: list[list[K]] = []
        self._lasts: list[K] = []
        """The last key of each chunk."""

    def __bool__(self) -> bool:
        return bool(self._chunks)

    def __len__(self) -> int:
        return sum(map(len, self._chunks))

    def __iter__(self) -> Iterator[K]:
        for chunk in self._chunks:
            yield from chunk

    @property
    def first(self) -> K:
        """The smallest; there must be one."""
        return self._chunks[0][0]

    def first_from(self, key: K) -> K | None:
        """Return the smallest key that is at least `key`."""
        place = bisect_left(self._lasts, key)
        if place == len(self._lasts):
            return None
        chunk = self._chunks[place]
        return chunk[bisect_left(chunk, key)]

    def after(self, key: K) -> Iterator[K]:
        """Yield the keys greater than `key`, in order."""
        for place in range(bisect_right(self._lasts, key), len(self._lasts)):
            chunk = self._chunks[place]
            yield from chunk[bisect_right(chunk, key) :]

    def add(self, key: K) -> None:
        chunks, lasts = self._chunks, self._lasts
        if not lasts:
            chunks.append([key])
            lasts.append(key)
            return
        if key > lasts[-1]:
            place, chunk = len(lasts) - 1, chunks[-1]
            chunk.append(key)
            lasts[-1] = key
        else:
            place = bisect_left(lasts, key)
            chunk = chunks[place]
            insort(chunk, key)
        if len(chunk) > 2 * CHUNK:
            chunks.insert(place + 1, chunk[CHUNK:])
            del chunk[CHUNK:]
            lasts.insert(place, chunk[-1])

    def remove(self, key: K) -> None:
        """Remove a key, which must exist."""
        chunks, lasts = self._chunks, self._lasts
        place = bisect_left(lasts, key)
        chunk = chunks[place]
        within = bisect_left(chunk, key)
        assert chunk[within] == key, key
        del chunk[within]
        if not chunk:
            del chunks[place], lasts[place]
        elif within == len(chunk):
            lasts[place] = chunk[-1]

    def clear_step(self) -> bool:
        """Drop about `CHUNK` keys. Return whether any remain."""
        if self._chunks:
            self._chunks.pop()
            self._lasts.pop()
        return bool(self._chunks)
