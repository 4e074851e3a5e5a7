"""Measures how long requests wait for a turn, and whose they are. No decision depends on it."""

from __future__ import annotations

from collections import Counter, deque
from collections.abc import Callable
from dataclasses import dataclass, field
from typing import Any

from ...protocols.plugin import Request
from .counters import Histogram

RECENT_S = 5

OVERLOADED_WAIT_S = 0.02
"""A second counts as overloaded if a request in it had waited this long."""

CLIENTS_COUNTED = 1_024
CLIENTS_SHOWN = 5


@dataclass(slots=True)
class _Second:
    number: int
    costs: Counter[bytes] = field(default_factory=Counter)
    """Of the requests that waited too long, by route."""


class OverloadMeter:
    """Counts the requests that leave a `FairQueue`."""

    def __init__(self) -> None:
        self.waits = Histogram()
        self.refused = 0
        self._seconds = 0
        self._recent: deque[_Second] = deque(maxlen=RECENT_S)

    def on_served(self, request: Request, cost: int, now: float) -> None:
        waited_s = now - request.received_s
        self.waits.observe(waited_s)
        if waited_s >= OVERLOADED_WAIT_S:
            self._count(request.route, cost, now)

    def on_refused(self, request: Request, cost: int, now: float) -> None:
        self.refused += len(request.operations)
        self._count(request.route, cost, now)

    def _count(self, route: bytes, cost: int, now: float) -> None:
        if not self._recent or self._recent[-1].number != int(now):
            self._recent.append(_Second(int(now)))
            self._seconds += 1
        costs = self._recent[-1].costs
        if len(costs) < CLIENTS_COUNTED or route in costs:
            costs[route] += cost

    def status(self, now: float, name_of: Callable[[bytes], str]) -> dict[str, Any]:
        """`clients` has the largest shares of the work that waited recently, by client name."""
        recent = [second for second in self._recent if second.number > now - RECENT_S]
        costs: Counter[str] = Counter()
        for second in recent:
            for route, cost in second.costs.items():
                costs[name_of(route) or "unnamed"] += cost
        total = costs.total()
        return {
            "overloaded": len(recent) > RECENT_S / 2,
            "seconds": self._seconds,
            "refused": self.refused,
            "wait": self.waits.status(),
            "clients": {
                name: round(cost / total, 3) for name, cost in costs.most_common(CLIENTS_SHOWN)
            },
        }
