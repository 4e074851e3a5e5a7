"""Keeps the starts of one client within a queue's `max_rate`.

The leader spaces the leases. But they can wait in the socket of a paused process, or in a task
framework's buffer, and would then start together. A message that is too early goes back to its
queue, which spaces it again.
"""

from __future__ import annotations

import msgspec

from ..policy import LONG_AGO

TOLERANCE_MIN_S = 0.1
"""Deliveries vary in their delay. So one may be early by this much, or by half an interval."""


class StartPace(msgspec.Struct, gc=False):
    """The generic cell rate algorithm, as in `protocols/queue/state/pace.py`."""

    interval_s: float
    next_at: float = LONG_AGO

    @property
    def tolerance_s(self) -> float:
        return max(TOLERANCE_MIN_S, self.interval_s / 2)

    def admit(self, now: float) -> bool:
        """Count a start, or return False if it is too early."""
        if now < self.next_at - self.tolerance_s:
            return False
        self.next_at = max(self.next_at, now) + self.interval_s
        return True


def paced_at(pace: StartPace | None, interval_s: float) -> StartPace | None:
    """Return the pace for the queue's present interval, which is 0 without a `max_rate`."""
    if not interval_s:
        return None
    return pace if pace is not None and pace.interval_s == interval_s else StartPace(interval_s)
