"""The delays of one queue's messages that have a group.

A leader ends a few hundred delays in an entry, so a million that pass together take minutes. In the
order of their times, they would hold up every other group's. So a leader that is behind also goes
round the groups, and ends the first passed delay of each.

A round goes from the latest of those delays back to the earliest. A group's next delay is later
than the one that has ended, so the round cannot meet that group again.
"""

from __future__ import annotations

from collections.abc import Iterable, Iterator

from .deadlines import TICK_BITS, Deadlines
from .names import INDEX_BYTES, hash_of
from .packed.pairs import SortedPairs
from .records import Record
from .schedule import Schedule
from .usage import Usage

TIME_BITS = 39
"""Of a tick, which is enough for 285 years. A group's hash has the other bits."""

_TIME_MASK = (1 << TIME_BITS) - 1


def _prefix(group: str) -> int:
    """Groups that share a prefix only share their place in a round."""
    return hash_of(group) & ~_TIME_MASK


class GroupDelays:
    """All of this is derived from the delayed records."""

    __slots__ = ("_by_group", "_firsts", "_reached", "_usage", "schedule")

    def __init__(self, queue: str, index: Deadlines[Schedule], usage: Usage) -> None:
        self.schedule = Schedule(queue, index)
        self._usage = usage
        self._by_group = SortedPairs("QQ")
        """A group's prefix with a tick, and the id."""
        self._firsts = SortedPairs("QQ")
        """The tick and the id of each group's first delay."""
        self._reached: tuple[int, int] | None = None
        """How far this node's round has come."""

    @property
    def memory(self) -> int:
        return INDEX_BYTES * (self._by_group.count + self._firsts.count)

    def add(self, record: Record) -> None:
        prefix, own = _prefix(record.row.group), (record.due_us >> TICK_BITS, record.id)
        first = self._first(prefix)
        self.schedule.add(record.due_us, record.id)
        self._by_group.add(prefix | own[0], record.id)
        if first is None or own < first:
            self._firsts.add(*own)
            if first is not None:
                self._firsts.remove(*first)
        self._usage.add_fixed(INDEX_BYTES * (1 + (first is None)))

    def drop(self, record: Record) -> None:
        prefix, own = _prefix(record.row.group), (record.due_us >> TICK_BITS, record.id)
        self.schedule.drop(record.due_us, record.id)
        self._by_group.remove(prefix | own[0], record.id)
        first = self._first(prefix)
        if first is None or own < first:
            self._firsts.remove(*own)
            if first is not None:
                self._firsts.add(*first)
        self._usage.add_fixed(-INDEX_BYTES * (1 + (first is None)))

    def _first(self, prefix: int) -> tuple[int, int] | None:
        found = self._by_group.first_from(prefix)
        if found is None or found[0] & ~_TIME_MASK != prefix:
            return None
        return found[0] & _TIME_MASK, found[1]

    def go_round(self, time_us: int) -> Iterator[int]:
        """Yield the id of each group's first passed delay, from where the last call stopped."""
        for first in self._firsts.below(*self._reached or (time_us >> TICK_BITS, 0)):
            self._reached = first
            yield first[1]
        self._reached = None

    def soonest(self, group: str, after_due_us: int, after: int) -> Iterator[int]:
        """Yield the ids that may have this group, by their tick and then by id."""
        prefix = _prefix(group)
        for found, message in self._by_group.starting_at(
            prefix | after_due_us >> TICK_BITS & _TIME_MASK, after + 1
        ):
            if found & ~_TIME_MASK != prefix:
                return
            yield message

    def check(self, records: Iterable[Record]) -> None:
        rows = sorted((_prefix(one.row.group), one.due_us >> TICK_BITS, one.id) for one in records)
        assert list(self._by_group) == [(prefix | tick, one) for prefix, tick, one in rows]
        firsts = {prefix: (tick, message) for prefix, tick, message in reversed(rows)}
        assert list(self._firsts) == sorted(firsts.values())
