"""When the delays, or the ttls, of one queue end.

The partition's index has only the first deadline of each schedule. So a deadline takes 16 bytes,
and a queue in which a million have passed does not hide those of the others.
"""

from __future__ import annotations

from collections.abc import Iterable, Iterator
from itertools import islice

from .deadlines import TICK_BITS, Deadlines
from .packed.pairs import SortedPairs


class Schedule:
    """`entries` are (deadline, message id)."""

    __slots__ = ("_index", "_timer", "entries", "is_postponed", "queue")

    def __init__(self, queue: str, index: Deadlines[Schedule]) -> None:
        self.queue = queue
        self.entries = SortedPairs("QQ")
        self.is_postponed = False
        self._index = index
        self._timer: tuple[int, int] | None = None
        """Its item in the index, which is in the tick of the first entry unless postponed."""

    def add(self, deadline_us: int, message: int) -> None:
        self.entries.add(deadline_us, message)
        if self._timer is None or deadline_us < self._timer[0]:
            self._reset_timer()

    def add_all(self, entries: Iterable[tuple[int, int]]) -> None:
        self.entries.add_all(entries)
        if self.entries.count:
            self._reset_timer()

    def drop(self, deadline_us: int, message: int) -> None:
        self.entries.remove(deadline_us, message)
        if self.entries.count:
            self._reset_timer()
        else:
            self.stop_timer()

    def passed(self, time_us: int) -> Iterator[tuple[str, int, int]]:
        """Yield an `Expire` row for each entry whose tick has passed, earliest first."""
        for deadline_us, message in self.entries:
            if deadline_us >> TICK_BITS >= time_us >> TICK_BITS:
                return
            yield self.queue, message, deadline_us

    def has_more_due_than(self, count: int, time_us: int) -> bool:
        entry = next(islice(self.entries, count, None), None)
        return entry is not None and entry[0] <= time_us

    def postpone(self, until_us: int) -> None:
        """Keep the passed entries out of the index until then, or until the entries change."""
        self.stop_timer()
        self._timer = until_us, self.entries.first[1]
        self.is_postponed = True
        self._index.add(*self._timer, self)

    @property
    def timer_us(self) -> int:
        """When the index reports it. It must have entries."""
        assert self._timer is not None
        return self._timer[0]

    def stop_timer(self) -> None:
        if self._timer is not None:
            self._index.drop(*self._timer)
            self._timer, self.is_postponed = None, False

    def _reset_timer(self) -> None:
        first = self.entries.first
        if self._timer is None or first[0] >> TICK_BITS != self._timer[0] >> TICK_BITS:
            self.stop_timer()
            self._timer = first
            self._index.add(*first, self)
