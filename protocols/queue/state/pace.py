"""Spaces a queue's leases evenly, by its setting `max_rate`.

This is the generic cell rate algorithm, in log time, so it holds through a failover. A lease may
come `SLACK_US` early, or each commit's delay would lower the rate. The period is longer by as much,
so no span of the period's length ever has more leases than the setting allows.
"""

from __future__ import annotations

from ..bounds import RATE

SLACK_US = 25_000

UNITS_US = {"s": 1_000_000, "m": 60_000_000, "h": 3_600_000_000, "d": 86_400_000_000}

PRESSING_NS, IDLE_WEIGHT = 1_000_000_000, 3
"""A rate is *pressing* once over three quarters of it have been in use for about a second. That
tells operators which limit binds, and affects no lease."""


def pressure_after(pressure_ns: int, used_ns: int, idle_ns: int) -> int:
    """Add leases that use `used_ns` of the rate, and came `idle_ns` later than it allowed."""
    return min(max(0, pressure_ns + used_ns - IDLE_WEIGHT * max(0, idle_ns)), 2 * PRESSING_NS)


def is_pressing(pressure_ns: int, idle_ns: int) -> bool:
    return pressure_after(pressure_ns, 0, idle_ns) >= PRESSING_NS


class Pace:
    """`next_ns` is replicated state: the log time for which the next lease is planned."""

    __slots__ = ("_pressure_ns", "interval_ns", "next_ns", "rate")

    def __init__(self, rate: str) -> None:
        parts = RATE.fullmatch(rate)
        assert parts is not None, rate
        period_us = int(parts[2] or 1) * UNITS_US[parts[3]]
        self.rate = rate
        self.next_ns = self._pressure_ns = 0
        self.interval_ns = (period_us + SLACK_US) * 1_000 // int(parts[1]) + 1

    @property
    def next_us(self) -> int:
        """The earliest log time of the next lease."""
        return self.next_ns // 1_000 + 1 - SLACK_US

    def allowed(self, time_us: int) -> int:
        """How many messages may be leased at this log time."""
        ahead_ns = max(0, self.next_ns - time_us * 1_000)
        return max(0, (SLACK_US * 1_000 - ahead_ns) // self.interval_ns + 1)

    def on_leased(self, time_us: int, count: int) -> None:
        used_ns, time_ns = count * self.interval_ns, time_us * 1_000
        self._pressure_ns = pressure_after(self._pressure_ns, used_ns, time_ns - self.next_ns)
        self.next_ns = max(self.next_ns, time_ns) + used_ns

    def binds(self, time_us: int, available: int) -> bool:
        """Whether it is pressing, or is sure to hold these messages back for a second."""
        idle_ns = time_us * 1_000 - self.next_ns
        needed_ns = (available - 1) * self.interval_ns - idle_ns
        return is_pressing(self._pressure_ns, idle_ns) or idle_ns <= 0 < needed_ns - PRESSING_NS
