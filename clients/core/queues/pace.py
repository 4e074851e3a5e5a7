"""Keeps the starts of one client within a queue's `max_rate` and `group_rate`.

The leader spaces the leases. But they can wait in the socket of a paused process, or in a task
framework's buffer, and would then start together. A message that is too early goes back to its
queue, which spaces it again.
"""

from __future__ import annotations

from collections import OrderedDict

import msgspec

from ..policy import LONG_AGO

TOLERANCE_MIN_S = 0.1
"""Deliveries vary in their delay. So one may be early by this much, or by half an interval."""

GROUPS_MAX = 10_000
"""Beyond these, the group that started a job first is forgotten."""


class StartPace(msgspec.Struct):
    """The generic cell rate algorithm, as in `protocols/queue/state/pace.py`. An interval is 0
    without its rate."""

    interval_s: float
    group_interval_s: float
    next_at: float = LONG_AGO
    next_of_groups: OrderedDict[str, float] = msgspec.field(default_factory=OrderedDict)

    @property
    def tolerance_s(self) -> float:
        return _tolerance_s(min(filter(None, (self.interval_s, self.group_interval_s))))

    def admit(self, now: float, group: str) -> bool:
        """Count a start, or return False if it is too early."""
        groups, group_next_at = self.next_of_groups, self.next_of_groups.get(group, LONG_AGO)
        if now < self.next_at - _tolerance_s(self.interval_s):
            return False
        if now < group_next_at - _tolerance_s(self.group_interval_s):
            return False
        self.next_at = max(self.next_at, now) + self.interval_s
        if group and self.group_interval_s:
            groups[group] = max(group_next_at, now) + self.group_interval_s
            groups.move_to_end(group)
            while len(groups) > GROUPS_MAX or next(iter(groups.values())) < now:
                groups.popitem(last=False)
        return True


def _tolerance_s(interval_s: float) -> float:
    return max(TOLERANCE_MIN_S, interval_s / 2)


def paced_at(pace: StartPace | None, interval_s: float, of_group_s: float) -> StartPace | None:
    """Return the pace for the queue's present intervals."""
    if not (interval_s or of_group_s):
        return None
    if pace is not None and (pace.interval_s, pace.group_interval_s) == (interval_s, of_group_s):
        return pace
    return StartPace(interval_s, of_group_s)
