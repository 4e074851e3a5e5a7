"""Keeps the time for which this process did not run from counting against the cluster.

After a freeze or a blocked event loop, timers fire before the responses that have arrived are read.
"""

from __future__ import annotations

from collections import deque

from ..policy import KEEPALIVE_S, LONG_AGO

GAP_S = 2 * KEEPALIVE_S
"""A client with a call in flight has a turn more often than this."""

PAUSES_MAX = 8
"""Older pauses count as running time, so a client that keeps pausing still times out."""


class Pauses:
    def __init__(self) -> None:
        self._turn_at = LONG_AGO
        self._pauses: deque[tuple[float, float]] = deque(maxlen=PAUSES_MAX)
        """The end and length of each, latest first."""

    def on_turn(self, now: float) -> None:
        if now - self._turn_at > GAP_S and self._turn_at != LONG_AGO:
            self._pauses.appendleft((now, now - self._turn_at - KEEPALIVE_S))
        self._turn_at = now

    def before(self, now: float, seconds: float) -> float:
        """Return the time since which the client has run for `seconds`."""
        since = now - seconds
        for end, length_s in self._pauses:
            if end <= since:
                break
            since -= length_s
        return since
