"""Chooses the operation numbers with which a restored cluster goes on.

Fencing tokens, cache versions and message ids come from those numbers. They must exceed all that
were issued after the backup: by the old cluster, and by any cluster that was restored earlier. Only
the clock tells one restore of a backup from the next.

Group 0 continues at the Unix time in microseconds, which its operations never catch up with. A
partition's numbers must stay far smaller, so it jumps by `RISE` and by the backup's age.
"""

from __future__ import annotations

from ...protocols.plugin import CONTROL
from ...protocols.queue.messages import IDS_PER_OPERATION
from ...protocols.replica.replica import Replica

RISE = 10**10
"""The jump that needs no clock: 28 hours at 100,000 operations per second in one group."""

PARTITION_NUMBER_MAX = 2**53 // IDS_PER_OPERATION
"""Beyond it, readers of JSON would round message ids."""

AGE_MS_MAX = PARTITION_NUMBER_MAX // 4
"""About four years. It keeps a wrong clock from using up a partition's numbers."""


class Jump:
    """The jump of one restore, at the Unix time `now_us`. Group 0 comes first."""

    def __init__(self, now_us: int) -> None:
        self._now_us = now_us
        self._age_ms = 0

    def number_after(self, saved: Replica) -> int:
        if saved.group != CONTROL:
            return saved.number + RISE + self._age_ms
        self._age_ms = min(max(0, self._now_us - saved.time_us) // 1000, AGE_MS_MAX)
        is_clock_behind = self._now_us <= saved.number
        return saved.number + RISE if is_clock_behind else self._now_us
