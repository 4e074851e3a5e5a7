"""Counts a queue's failed deliveries, and decides whether it is failing (cluster version 6)."""

from __future__ import annotations

import msgspec

from ... import features
from ...plugin import Moment

FAILING_STREAK = 3
"""A queue is failing after this many failures without an ack."""

FAILING_US = 300_000_000
"""How long that lasts in a queue with no job left that could succeed."""


class Outcomes(msgspec.Struct, array_like=True, gc=False):
    """Replicated state. `streak` counts the failures since the last ack."""

    failed: int = 0
    streak: int = 0
    failed_at_us: int = 0

    def on_failure(self, moment: Moment) -> None:
        if moment.supports(features.QUEUE_ACTIVITY):
            self.failed += 1
            self.streak += 1
            self.failed_at_us = moment.real_time_us

    def is_failing(self, time_us: int, has_work: bool) -> bool:
        is_current = has_work or time_us < self.failed_at_us + FAILING_US
        return self.streak >= FAILING_STREAK and is_current
