"""Counts a queue's failed deliveries, and decides whether it is failing (cluster version 6)."""

from __future__ import annotations

import msgspec

from ... import features
from ...plugin import Moment

FAILING_EXCESS = 3
"""A queue is failing while its recent failures outnumber its acks by this many."""

EXCESS_MAX = 20
"""Bounds the acks that a recovery takes."""

FAILING_US = 300_000_000
"""How long a failure is recent, unless jobs are left and none has succeeded since."""


class Outcomes(msgspec.Struct, array_like=True, gc=False):
    """Replicated state as of the last failure, so that an ack has nothing to update."""

    failed: int = 0
    excess: int = 0
    failed_at_us: int = 0
    acked: int = 0
    message: int = 0

    def on_failure(self, moment: Moment, message: int, acked: int) -> None:
        if moment.supports(features.QUEUE_ACTIVITY):
            time_us = moment.real_time_us
            # One message that fails again and again says nothing about the others.
            excess = self._excess(time_us, acked) + (message != self.message)
            self.failed += 1
            self.excess = min(excess, EXCESS_MAX)
            self.failed_at_us, self.acked, self.message = time_us, acked, message

    def is_failing(self, time_us: int, acked: int, has_work: bool) -> bool:
        is_current = has_work or time_us < self.failed_at_us + FAILING_US
        return is_current and self._excess(time_us, acked) >= FAILING_EXCESS

    def _excess(self, time_us: int, acked: int) -> int:
        acks = acked - self.acked
        if acks and time_us >= self.failed_at_us + FAILING_US:
            return 0
        return max(0, self.excess - acks)
