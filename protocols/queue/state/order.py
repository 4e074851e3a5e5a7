"""The records of one queue that may be leased now, in delivery order.

After a mass expiry, removing the messages takes a while. Each id is stored with the end of its ttl,
so that a peek can pass over them without unpacking their records.
"""

from __future__ import annotations

from bisect import insort
from collections.abc import Iterable, Iterator
from itertools import groupby
from operator import attrgetter

from .packed.pairs import SortedPairs
from .records import FIRST_PRIORITY, Record

NEVER = (1 << 64) - 1

_priority = attrgetter("row.priority")


class Order:
    """Holds `count` pairs (level, id), which are the two halves of a rank."""

    __slots__ = ("_lanes", "_levels", "count")

    def __init__(self) -> None:
        self.count = 0
        self._levels: list[int] = []
        self._lanes: dict[int, SortedPairs] = {}
        """By level: each id, and when its message expires."""

    def __len__(self) -> int:
        return self.count

    def __iter__(self) -> Iterator[tuple[int, int]]:
        return ((level, message) for level in self._levels for message, _ in self._lanes[level])

    def live_at(self, time_us: int) -> Iterator[tuple[int, int]]:
        for level in self._levels:
            for message in self._lanes[level].with_minor_above(time_us):
                yield level, message

    @property
    def first(self) -> tuple[int, int]:
        """There must be one."""
        level = self._levels[0]
        return level, self._lanes[level].first[0]

    def heads(self) -> list[int]:
        """The first id of each level."""
        return [lane.first[0] for lane in self._lanes.values()]

    def add(self, record: Record) -> None:
        lane = self._lane(record.row.priority)
        lane.add(record.id, record.expires_us if record.row.ttl_us else NEVER)
        self.count += 1

    def add_all(self, records: Iterable[Record]) -> None:
        for priority, alike in groupby(sorted(records, key=_priority), _priority):
            pairs = [(one.id, one.expires_us if one.row.ttl_us else NEVER) for one in alike]
            self._lane(priority).add_all(pairs)
            self.count += len(pairs)

    def _lane(self, priority: int) -> SortedPairs:
        level = FIRST_PRIORITY - priority
        lane = self._lanes.get(level)
        if lane is None:
            lane = self._lanes[level] = SortedPairs("QQ")
            insort(self._levels, level)
        return lane

    def remove(self, record: Record) -> None:
        level = FIRST_PRIORITY - record.row.priority
        lane = self._lanes[level]
        lane.remove(record.id, record.expires_us if record.row.ttl_us else NEVER)
        self.count -= 1
        if not lane.count:
            del self._lanes[level]
            self._levels.remove(level)
