"""Holds writes back briefly while many are in flight, as Nagle's algorithm does.

A commit costs nearly the same for one write as for many. Without pacing, each response releases
one more write, and a busy client commits them one by one.
"""

from __future__ import annotations

from .policy import LONG_AGO
from .records import Call

BUSY_CALLS = 4
"""A client with fewer calls in flight holds nothing back."""

HOLD_S = 0.02


class Pacer:
    """Releases a batch once it is as large as what is in flight, or `HOLD_S` after the last."""

    def __init__(self) -> None:
        self.held: list[Call] = []
        self.in_flight: set[Call] = set()
        """The owner discards each call when it completes."""
        self._sent_at = LONG_AGO

    def deadline(self) -> float | None:
        return self._sent_at + HOLD_S if self.held else None

    def take(self, now: float, force: bool = False) -> list[Call]:
        """Return the calls to send now."""
        if not self.held:
            return []
        if now >= self._sent_at + HOLD_S:
            self.in_flight.clear()  # Stalled writes must not delay every later one.
        if not force and len(self.in_flight) >= max(BUSY_CALLS, len(self.held) + 1):
            return []
        calls, self.held, self._sent_at = self.held, [], now
        self.in_flight.update(calls)
        return calls
