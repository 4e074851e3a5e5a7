"""What has become of a queue's messages lately.

Only the count of failures is replicated. Each replica derives the rest from the entries that it
applies, so a new leader knows it too. One that starts from a snapshot reports None until it knows.
"""

from __future__ import annotations

import math

import msgspec
from msgspec.structs import replace

from ...migration import rules
from ...plugin import Moment
from ..messages import OUTCOME_UNKNOWN

RECENT_US = 300_000_000
"""How long a failure or a loss is recent."""

FAILING_EXCESS = 3
"""A queue is failing while its recent failures outnumber its acks by this many."""

EXCESS_MAX = 20
"""Bounds the acks that a recovery takes."""


class Failures(msgspec.Struct, array_like=True, gc=False):
    """As of the last failure, so that an ack has nothing to update.

    Snapshots without `rules.ONLY_FAILURE_COUNTS` hold every field, so `add` must not change there.
    """

    count: int = 0
    excess: int = 0
    failed_at_us: int = 0
    acked: int = 0
    message: int = 0

    def add(self, time_us: int, message: int, acked: int) -> None:
        # One message that fails again and again says nothing about the others.
        excess = self._excess(time_us, acked) + (message != self.message)
        self.count += 1
        self.excess = min(excess, EXCESS_MAX)
        self.failed_at_us, self.acked, self.message = time_us, acked, message

    def is_failing(self, time_us: int, acked: int, has_work: bool) -> bool:
        """Old failures still count if jobs are left and none has succeeded since."""
        is_current = has_work or time_us < self.failed_at_us + RECENT_US
        return is_current and self._excess(time_us, acked) >= FAILING_EXCESS

    def _excess(self, time_us: int, acked: int) -> int:
        acks = acked - self.acked
        if acks and time_us >= self.failed_at_us + RECENT_US:
            return 0
        return max(0, self.excess - acks)


class RecentCount(msgspec.Struct, gc=False):
    """Counts the events of this period of `RECENT_US` and of the one before."""

    period: int = 0
    current: int = 0
    previous: int = 0

    def add(self, time_us: int, count: int = 1) -> None:
        if (period := time_us // RECENT_US) > self.period:
            self.previous = self.at(time_us)
            self.period, self.current = period, 0
        self.current += count

    def at(self, time_us: int) -> int:
        age = time_us // RECENT_US - self.period
        if age <= 0:
            return self.current + self.previous
        return self.current if age == 1 else 0


class Outcomes:
    """`expired` leaves out dead letters. `are_unknown` describes the last ack."""

    __slots__ = (
        "_knows_losses_at_us",
        "_replicates_only_count",
        "are_unknown",
        "dropped",
        "expired",
        "failures",
    )

    def __init__(self) -> None:
        self.failures = Failures()
        self.expired = RecentCount()
        self.dropped = RecentCount()
        self.are_unknown: bool | None = False
        self._knows_losses_at_us: float = 0
        self._replicates_only_count = False

    def on_restore(self, acked: int, lost: int) -> None:
        if acked:
            self.are_unknown = None
        if lost:
            self._knows_losses_at_us = math.inf  # The next ack tells the time.

    def on_ack(self, time_us: int, reason: str) -> None:
        self._knows_losses_at_us = min(self._knows_losses_at_us, time_us + RECENT_US)
        self.are_unknown = reason == OUTCOME_UNKNOWN

    def recent(self, losses: RecentCount, time_us: int) -> int | None:
        count = losses.at(time_us)
        return count if count or time_us >= self._knows_losses_at_us else None

    def on_failure(self, moment: Moment, message: int, acked: int) -> None:
        if moment.supports(rules.QUEUE_ACTIVITY):
            self.failures.add(moment.real_time_us, message, acked)
            self._replicates_only_count = moment.supports(rules.ONLY_FAILURE_COUNTS)

    def for_snapshot(self) -> Failures:
        if self._replicates_only_count:
            return Failures(self.failures.count)
        return replace(self.failures)
