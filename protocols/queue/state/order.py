"""The records of one queue that may be leased now, in delivery order.

After a mass expiry, removing the messages takes a while. So a record whose position is its id is
stored with the end of its ttl, and a peek can pass over it without unpacking it. Any other position
is stored with the record's id.
"""

from __future__ import annotations

from bisect import insort
from collections.abc import Iterable, Iterator
from itertools import groupby
from operator import attrgetter

from .packed.pairs import SortedPairs
from .records import FIRST_PRIORITY, Record

MOVED = 1 << 63
"""Marks an id, in place of the end of a ttl."""

NEVER = MOVED - 1

_priority = attrgetter("row.priority")


class Order:
    """Holds `count` records as (level, position, id). The first two are the halves of a rank."""

    __slots__ = ("_lanes", "_levels", "count")

    def __init__(self) -> None:
        self.count = 0
        self._levels: list[int] = []
        self._lanes: dict[int, SortedPairs] = {}

    def __len__(self) -> int:
        return self.count

    def __iter__(self) -> Iterator[tuple[int, int, int]]:
        return self.live_at(-1)

    def live_at(self, time_us: int) -> Iterator[tuple[int, int, int]]:
        """Leaves out most of the records whose ttl has ended."""
        for level in self._levels:
            for position, minor in self._lanes[level].with_minor_above(time_us):
                yield level, position, _id(position, minor)

    @property
    def first(self) -> tuple[int, int]:
        """The lowest rank, and its id. There must be one."""
        level = self._levels[0]
        position, minor = self._lanes[level].first
        return level << 64 | position, _id(position, minor)

    def heads(self) -> list[tuple[int, int]]:
        """The first position of each level, and its id."""
        return [(lane.first[0], _id(*lane.first)) for lane in self._lanes.values()]

    def add(self, record: Record, turn: int = 0) -> None:
        """Add a record at its position, or at `turn` if that is later."""
        self._lane(record.row.priority).add(*_pair(record, turn))
        self.count += 1

    def add_all(self, records: Iterable[Record]) -> None:
        for priority, alike in groupby(sorted(records, key=_priority), _priority):
            pairs = list(map(_pair, alike))
            self._lane(priority).add_all(pairs)
            self.count += len(pairs)

    def _lane(self, priority: int) -> SortedPairs:
        level = FIRST_PRIORITY - priority
        lane = self._lanes.get(level)
        if lane is None:
            lane = self._lanes[level] = SortedPairs("QQ")
            insort(self._levels, level)
        return lane

    def remove(self, record: Record, turn: int = 0) -> None:
        level = FIRST_PRIORITY - record.row.priority
        lane = self._lanes[level]
        lane.remove(*_pair(record, turn))
        self.count -= 1
        if not lane.count:
            del self._lanes[level]
            self._levels.remove(level)


def _pair(record: Record, turn: int = 0) -> tuple[int, int]:
    if turn > record.id or record.moved_to:
        return max(turn, record.position), MOVED | record.id
    return record.id, record.expires_us if record.row.ttl_us else NEVER


def _id(position: int, minor: int) -> int:
    return minor ^ MOVED if minor > NEVER else position
