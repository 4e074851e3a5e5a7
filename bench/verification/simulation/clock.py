"""The clock of one simulated machine: monotonic, with a rate of its own.

The law: it never goes back. Machines were switched on at different times and no two quartzes are
the same; while nothing is wrong with them they differ by at most 2 %, which every deadline of a
client allows for. A slower clock, or one that stands still, is only late; but not for a lease.
"""

from __future__ import annotations

import math
import random

RATE_APART = 0.01
"""No clock without a fault is faster or slower than this."""


class Clock:
    """Tells the machine's time at a time of the world, and the other way round."""

    def __init__(self, source: random.Random) -> None:
        self._offset_s = source.uniform(1.0, 100_000.0)
        self.rate = 1.0 + source.uniform(-RATE_APART, RATE_APART)
        self._honest = self.rate

    def at(self, world_s: float) -> float:
        return self._offset_s + world_s * self.rate

    def when(self, time: float) -> float:
        """The world's time at which this clock will show `time`, if nothing is done to it; never,
        while it stands still. A microsecond late rather than early: the arithmetic rounds."""
        return (time - self._offset_s) / self.rate + 1e-6 if self.rate else math.inf

    def run_at(self, rate: float, world_s: float) -> None:
        """From now on it runs at another rate."""
        self._offset_s += world_s * (self.rate - rate)
        self.rate = rate

    def heal(self, world_s: float) -> None:
        self.run_at(self._honest, world_s)
