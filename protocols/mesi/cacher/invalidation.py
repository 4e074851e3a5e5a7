"""Drops a cacher's lines when a home invalidates them or its own client writes them.

A line is dropped before the invalidation is acknowledged. A fetch or write response that the
invalidation overtook must not be cached, so those in flight are marked. The sending side is
`home/invalidation.py`.
"""

from __future__ import annotations

from collections.abc import Callable
from dataclasses import dataclass

from ..messages import Name
from .dirty import DirtyLines
from .eviction import COHERENCE
from .fetches import FetchTable
from .lines import LineTable


@dataclass(slots=True)
class OwnWrites:
    """This client's unanswered writes of one name (transient state IM_A).

    `number` is that of the latest. `floor` is the highest invalidation received meanwhile.
    `group` is 0 until it is needed.
    """

    count: int = 0
    number: int = 0
    floor: int = 0
    group: int = 0


class Invalidator:
    def __init__(
        self,
        lines: LineTable,
        fetches: FetchTable,
        dirty: DirtyLines,
        group_of: Callable[[Name], int],
    ) -> None:
        self.writes: dict[Name, OwnWrites] = {}
        self.acks: dict[int, dict[Name, int]] = {}
        """Floors to acknowledge in the next message, by group."""
        self._lines = lines
        self._fetches = fetches
        self._dirty = dirty
        self._group_of = group_of

    def invalidate(self, group: int, name: Name, floor: int, acknowledge: bool) -> None:
        """Drop the line if it is older than `floor`. An empty key means the whole cache."""
        if name[1]:
            lru = self._lines.find(name[0])
            line = lru.lines.get(name) if lru is not None else None
            if lru is not None and line is not None and line.as_of < floor:
                lru.drop(name, COHERENCE)
            self._raise_floor(name, floor)
        else:
            self._invalidate_cache(group, name[0], floor)
        if acknowledge and not self._dirty.withhold(name, floor):
            acks = self.acks.setdefault(group, {})
            acks[name] = max(floor, acks.get(name, 0))

    def take_acks(self, group: int) -> list[tuple[str, str, int]]:
        """An acknowledgement also covers the writes that began since its invalidation arrived."""
        acks = self.acks.pop(group, {})
        for name, floor in acks.items():
            if (own := self.writes.get(name)) is not None:
                own.floor = max(own.floor, floor)
        return [(*name, floor) for name, floor in acks.items()]

    def begin_write(self, name: Name, number: int) -> None:
        lru = self._lines.of(name)
        own = self.writes.get(name)
        if own is None:
            own = self.writes[name] = OwnWrites()
        lru.drop(name, COHERENCE)
        own.count += 1
        own.number = number
        lru.writing[name] = own.count
        self._fetches.overtake(name, barrier=number)

    def end_write(self, name: Name) -> OwnWrites:
        own, lru = self.writes[name], self._lines.of(name)
        own.count -= 1
        if own.count:
            lru.writing[name] = own.count
        else:
            del self.writes[name]
            lru.writing.pop(name, None)  # The write may predate this LRU cache.
        return own

    def _raise_floor(self, name: Name, floor: int) -> None:
        self._fetches.overtake(name, floor)
        own = self.writes.get(name)
        if own is not None:
            own.floor = max(own.floor, floor)

    def _invalidate_cache(self, group: int, cache: str, floor: int) -> None:
        self._lines.invalidate(cache, group, floor)
        for flight in self._fetches.flights.values():
            if flight.group == group and flight.name[0] == cache:
                self._fetches.overtake(flight.name, floor)
        for name, own in self.writes.items():
            if name[0] == cache:
                own.group = own.group or self._group_of(name)
                if own.group == group:
                    own.floor = max(own.floor, floor)
