"""Spaces a queue's leases evenly, by its setting `max_rate`.

This is the generic cell rate algorithm, in log time, so it holds through a failover. A lease may
come `SLACK_US` early, or each commit's delay would lower the rate. The period is longer by as much,
so no span of the period's length ever has more leases than the setting allows.
"""

from __future__ import annotations

from ..bounds import RATE

SLACK_US = 25_000

UNITS_US = {"s": 1_000_000, "m": 60_000_000, "h": 3_600_000_000, "d": 86_400_000_000}


class Pace:
    """`next_ns` is replicated state: the log time for which the next lease is planned."""

    __slots__ = ("interval_ns", "next_ns", "rate")

    def __init__(self, rate: str) -> None:
        parts = RATE.fullmatch(rate)
        assert parts is not None, rate
        period_us = int(parts[2] or 1) * UNITS_US[parts[3]]
        self.rate = rate
        self.next_ns = 0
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
        self.next_ns = max(self.next_ns, time_us * 1_000) + count * self.interval_ns
