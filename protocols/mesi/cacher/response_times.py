"""How slowly each home responds, so that a cacher's retries add no load to a busy one."""

from __future__ import annotations

from ..timing import LEASE_S

QUICK_S = 0.05
"""The cacher's fixed waits allow for responses up to this time."""


class ResponseTimes:
    def __init__(self) -> None:
        self._slow_s: dict[int, float] = {}

    def observe(self, group: int, seconds: float) -> None:
        """The estimate rises at once, and halves with each quick response."""
        estimate_s = max(min(seconds, LEASE_S), self._slow_s.pop(group, 0.0) / 2)
        if estimate_s > QUICK_S:
            self._slow_s[group] = estimate_s

    def forget(self, group: int) -> None:
        self._slow_s.pop(group, None)

    def allowance_s(self, group: int) -> float:
        """What to add to a wait for this group's home."""
        return 2 * self._slow_s.get(group, 0.0)
