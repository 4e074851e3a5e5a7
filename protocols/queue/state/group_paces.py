"""Spaces the leases of each group, by its queue's `group_rate`.

The rule is that of `pace.py`. A group whose next lease would be too early is *throttled*, until an
`Expire` finds that its time has come. Its pace outlasts its messages by one interval.

Each group keeps the time of its last lease, and not that of its next. So a new rate visits none.
"""

from __future__ import annotations

from collections.abc import Iterator
from typing import Any, NamedTuple

from ...common.sorted_keys import SortedKeys
from .deadlines import Deadlines
from .pace import SLACK_US, Pace, is_pressing, pressure_after
from .records import text_memory
from .usage import Usage

ENTRY_BYTES = 330
"""Measured memory of a throttled group, besides its name."""

STEP = 250
"""Groups that one operation resumes, and as many that it forgets."""

FORGET_AFTER_US = 1_000_000
"""Forgetting can wait, so it seldom needs an entry of its own."""


class Paced(NamedTuple):
    """The log time for which a group's last lease was planned. That is replicated state."""

    planned_ns: int
    pressure_ns: int = 0


class GroupPaces:
    """`groups`, with their order, and `throttled` are replicated state.

    `number` tells the queues apart in `index`.
    """

    __slots__ = (
        "_by_time", "_index", "_number", "_timer_us", "_usage", "groups", "interval_ns", "queue",
        "rate", "throttled",
    )  # fmt: skip

    def __init__(self, queue: str, number: int, index: Deadlines[GroupPaces], usage: Usage) -> None:
        self.queue = queue
        self.rate = ""
        self.interval_ns = 0
        self.groups: dict[str, Paced] = {}
        self.throttled: dict[str, None] = {}
        self._by_time: tuple[SortedKeys[Any], ...] = (SortedKeys(), SortedKeys())
        """The planned time and the name of the free groups, and of the throttled ones."""
        self._number = number
        self._index = index
        self._usage = usage
        self._timer_us: int | None = None

    @property
    def memory(self) -> int:
        return sum(map(_memory, self.groups))

    def set_rate(self, rate: str) -> None:
        self.rate, self.interval_ns = rate, Pace(rate).interval_ns if rate else 0
        self._reset_timer()

    def after_lease(self, name: str, time_us: int) -> tuple[Paced, bool]:
        """Return what a group's pace becomes by a lease, and whether that throttles it."""
        time_ns, paced = time_us * 1_000, Paced(time_us * 1_000)
        if (last := self.groups.get(name)) is not None:
            next_ns = last.planned_ns + self.interval_ns
            pressure_ns = pressure_after(last.pressure_ns, self.interval_ns, time_ns - next_ns)
            paced = Paced(max(next_ns, time_ns), pressure_ns)
        return paced, self._resumes_us(paced.planned_ns) > time_us

    def set(self, name: str, paced: Paced, is_throttled: bool) -> None:
        """For a group that may have messages, only `turns.set_pace` may call this."""
        if name in self.groups:
            self._remove(name)
        self.groups[name] = paced
        if is_throttled:
            self.throttled[name] = None
        self._by_time[is_throttled].add((paced.planned_ns, name))
        self._usage.add_fixed(_memory(name))
        self._reset_timer()

    def first_to_resume(self, time_us: int) -> str:
        """The throttled group whose time has come first, or ""."""
        if not self.throttled:
            return ""
        planned_ns, name = self._by_time[True].first
        return name if self._resumes_us(planned_ns) <= time_us else ""

    def forget(self, time_us: int) -> None:
        """Forget free groups whose last lease has had no effect for a while."""
        free = self._by_time[False]
        for _ in range(STEP):
            if not free or self._forgotten_us(free.first[0]) > time_us:
                break
            self._remove(free.first[1])
        self._reset_timer()

    def is_pressing(self, name: str, time_us: int) -> bool:
        """Whether the rate has decided when the group's last jobs started."""
        planned_ns, pressure_ns = self.groups.get(name, Paced(0))
        return is_pressing(pressure_ns, time_us * 1_000 - planned_ns - self.interval_ns)

    def free(self) -> Iterator[None]:
        """Stop the timer now, and return the steps that free the groups."""
        self._set_timer(None)
        return self._free()

    def _free(self) -> Iterator[None]:
        while self.groups:
            for _ in range(min(STEP, len(self.groups))):
                self._remove(next(reversed(self.groups)))
            yield

    def check(self) -> None:
        rows = sorted((one.planned_ns, name) for name, one in self.groups.items())
        for is_throttled, keys in enumerate(self._by_time):
            assert list(keys) == [row for row in rows if (row[1] in self.throttled) == is_throttled]
        assert len(self._by_time[True]) == len(self.throttled)
        assert self._timer_us == self._next_us()

    def _remove(self, name: str) -> None:
        self._by_time[name in self.throttled].remove((self.groups.pop(name).planned_ns, name))
        self.throttled.pop(name, None)
        self._usage.add_fixed(-_memory(name))
        if not self.groups:  # an emptied dict keeps its table
            self.groups.clear()
            self.throttled.clear()

    def _resumes_us(self, planned_ns: int) -> int:
        return (planned_ns + self.interval_ns) // 1_000 + 1 - SLACK_US

    def _forgotten_us(self, planned_ns: int) -> int:
        return (planned_ns + self.interval_ns) // 1_000 + FORGET_AFTER_US

    def _next_us(self) -> int | None:
        free, throttled = self._by_time
        times = [self._forgotten_us(free.first[0])] if free else []
        times += [self._resumes_us(throttled.first[0])] if throttled else []
        return min(times, default=None)

    def _reset_timer(self) -> None:
        self._set_timer(self._next_us())

    def _set_timer(self, time_us: int | None) -> None:
        if time_us == self._timer_us:
            return
        if self._timer_us is not None:
            self._index.drop(self._timer_us, self._number)
        if time_us is not None:
            self._index.add(time_us, self._number, self)
        self._timer_us = time_us


def _memory(name: str) -> int:
    return ENTRY_BYTES + text_memory(name)
