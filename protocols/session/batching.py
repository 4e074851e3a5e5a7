"""Holds keepalives back, so that those of many clients share a log entry and a read round.

The time counts from the previous batch, so a lone client never waits.
"""

from __future__ import annotations

from ..plugin import FOREVER, Request

LINGER_MIN_S, LINGER_MAX_S = 0.01, 0.25
"""The limits of the time between batches. A client chooses within them."""

HELD_MAX = 256


class KeepaliveBatch:
    """The keepalives that the leader has not yet proposed or read."""

    def __init__(self) -> None:
        self.due_s = FOREVER
        self._held: list[Request] = []
        self._taken_s = -FOREVER

    def add(self, request: Request, linger_us: int, now: float) -> None:
        self._held.append(request)
        if now == self._taken_s or len(self._held) >= HELD_MAX:  # a turn is one batch anyway
            self.due_s = now
        else:
            linger_s = min(max(linger_us / 1e6, LINGER_MIN_S), LINGER_MAX_S)
            self.due_s = min(self.due_s, self._taken_s + linger_s)

    def take(self, now: float) -> list[Request]:
        held, self._held, self.due_s = self._held, [], FOREVER
        if held:
            self._taken_s = now
        return held
