"""Bounds the directories of all homes of a node together, however many partitions it leads."""

from __future__ import annotations

import heapq
from collections.abc import Callable, Iterator, Mapping
from itertools import islice

from ...plugin import GroupId
from ..messages import Name
from .directory import ROWS_PER_LINE, Holder
from .home import SWEEP_S, Home

IDLE_ROWS_MAX = 100_000
"""Rows of sessions without a lease."""

TRIM_BATCH = 256
"""Up to this many surplus rows of a cacher wait, so that their invalidations share frames."""

SHORT_CAPACITY = 16
"""On a node that is short of memory, a cacher that gets a line shrinks towards this many."""


class DirectoryLimits:
    def __init__(self, homes: Mapping[GroupId, Home], is_short: Callable[[], bool]) -> None:
        self._homes = homes
        self._is_short = is_short
        self._grown: dict[str, int] = {}
        """The capacity of each cacher that was granted a line since the last `enforce`."""
        self._sweep_at = 0.0

    def on_recorded(self, holder: Holder) -> None:
        self._grown[holder.name] = holder.capacity

    def enforce(self, now: float) -> bool:
        """Return whether the homes need a flush."""
        changed = False
        while self._grown:
            cacher, capacity = self._grown.popitem()
            changed |= self._trim(cacher, capacity, now)
        if now >= self._sweep_at:
            self._sweep_at = now + SWEEP_S
            changed |= self._end_longest_idle(now)
        return changed

    def _trim(self, cacher: str, capacity: int, now: float) -> bool:
        """Revoke the cacher's oldest rows. A fixed share per home would not fit skewed keys."""
        holders = {
            group: holder
            for group, home in self._homes.items()
            if (holder := home.directory.holders.get(cacher)) and home.grants_leases()
        }
        rows = sum([len(holder.free) for holder in holders.values()])
        if self._is_short():
            capacity = min(capacity, max(SHORT_CAPACITY, (rows - 2 * TRIM_BATCH) // ROWS_PER_LINE))
        surplus = rows - ROWS_PER_LINE * capacity
        if surplus <= min(capacity, TRIM_BATCH):
            return False
        oldest = heapq.merge(*[_by_age(group, holder) for group, holder in holders.items()])
        for _, group, name in list(islice(oldest, surplus)):
            self._homes[group].invalidations.revoke(holders[group], name, now)
        return True

    def _end_longest_idle(self, now: float) -> bool:
        idle = [
            (holder, home.directory)
            for home in self._homes.values()
            for holder in home.directory.holders.values()
            if holder.until <= now
        ]
        room = IDLE_ROWS_MAX
        ended = False
        for holder, directory in sorted(idle, key=lambda pair: -pair[0].until):
            size = len(holder.rows) + len(holder.missed)
            if size <= room:
                room -= size
            else:
                directory.end(holder)
                ended = True
        return ended


def _by_age(group: GroupId, holder: Holder) -> Iterator[tuple[int, GroupId, Name]]:
    """A cacher numbers its messages to all homes in one sequence."""
    return ((holder.rows[name][0], group, name) for name in holder.free)
