"""How slowly each home responds, so that a cacher's retries add no load to a busy one."""

from __future__ import annotations

from ..timing import LEASE_S

QUICK_S = 0.05
"""The cacher's fixed waits allow for responses up to this time."""

MEMORY_S = 5.0
"""An older response says nothing about a home's load, and must not delay the search for a new
home after an idle period."""

ROUND_TRIP_MAX_S = LEASE_S / 2
"""More is not distance: the link was already full at the first response."""


class ResponseTimes:
    def __init__(self) -> None:
        self._slow: dict[int, tuple[float, float]] = {}
        """By group, the estimate and when it expires."""
        self._quickest_s: dict[int, float] = {}

    def observe(self, group: int, seconds: float, now: float) -> None:
        """The estimate rises at once, and halves with each quick response."""
        self._quickest_s[group] = min(seconds, self._quickest_s.get(group, ROUND_TRIP_MAX_S))
        estimate_s = max(min(seconds, LEASE_S), self._estimate_s(group, now) / 2)
        if estimate_s > QUICK_S:
            self._slow[group] = (estimate_s, now + MEMORY_S)
        else:
            self._slow.pop(group, None)

    def forget(self, group: int) -> None:
        self._slow.pop(group, None)
        self._quickest_s.pop(group, None)

    def round_trip_s(self, group: int) -> float:
        """The part of a response's time that a smaller load would not shorten."""
        return self._quickest_s.get(group, 0.0)

    def allowance_s(self, group: int, now: float) -> float:
        """What to add to a wait for this group's home."""
        return 2 * self._estimate_s(group, now)

    def _estimate_s(self, group: int, now: float) -> float:
        estimate_s, expires_at = self._slow.get(group, (0.0, 0.0))
        return estimate_s if now < expires_at else 0.0
