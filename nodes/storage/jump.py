"""Chooses the operation numbers with which a restored cluster goes on.

Fencing tokens come from group 0's numbers. They must exceed all that were issued after the backup:
by the old cluster, and by any cluster that was restored earlier. So group 0 continues at the Unix
time in microseconds, which its operations never catch up with.

Cache versions and message ids come from a partition's numbers, which must stay far smaller than
that. They only have to differ from those of an earlier restore, so their jump has a random part.
"""

from __future__ import annotations

import secrets
import time

from ...protocols.plugin import CONTROL
from ...protocols.replica.replica import Replica

RISE = 10**10
"""The jump that needs no clock: 28 hours at 100,000 operations per second in one group."""

PARTITION_NUMBER_MAX = 2**39
"""Message ids are 16,384 times larger, and must stay below 2^53 for JSON."""


class Jump:
    """The jump of one restore."""

    def __init__(self) -> None:
        self._now_us = time.time_ns() // 1000
        self._partition_rise = RISE + secrets.randbelow(RISE)

    def number_after(self, saved: Replica) -> int:
        if saved.group != CONTROL:
            return saved.number + self._partition_rise
        is_clock_behind = self._now_us <= saved.number
        return saved.number + RISE if is_clock_behind else self._now_us
