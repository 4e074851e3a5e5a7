"""The clocks of a simulated machine. The monotonic one has its own offset and rate.

Healthy clocks differ by at most 2 %, which every client deadline allows for. A slower or stopped
clock only delays things, except for cache leases.
"""

from __future__ import annotations

import math
import random

WALL_START_S = 1_700_000_000

DRIFT_MAX = 0.01
"""The largest drift of a healthy clock."""


class Clock:
    """Converts between simulated time and the machine's local time."""

    def __init__(self, source: random.Random) -> None:
        self._offset_s = source.uniform(1.0, 100_000.0)
        self.rate = 1.0 + source.uniform(-DRIFT_MAX, DRIFT_MAX)
        self._normal_rate = self.rate
        self.wall_error_s = 0.0

    def wall_at(self, now: float) -> float:
        return WALL_START_S + now + self.wall_error_s

    def at(self, now: float) -> float:
        return self._offset_s + now * self.rate

    def when(self, time: float) -> float:
        """The simulated time at which this clock shows `time`, or infinity while it is stopped.
        Adds a microsecond so that rounding never makes it early."""
        return (time - self._offset_s) / self.rate + 1e-6 if self.rate else math.inf

    def run_at(self, rate: float, now: float) -> None:
        """Change the rate without a jump."""
        self._offset_s += now * (self.rate - rate)
        self.rate = rate

    def heal(self, now: float) -> None:
        self.run_at(self._normal_rate, now)
