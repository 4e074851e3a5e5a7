"""Decides when a client tries another way to a node that does not respond.

There is one rule: each attempt gets a fifth of the time that is left until a call times out or the
session is lost. So a short stall or an election causes no connections, and about ten attempts still
fit in the default timeout. Behind a load balancer, each of them may land on a dead backend.

After that deadline the attempts back off. A node that the client does not need gets none.
"""

from __future__ import annotations

import asyncio
import math
import random
from collections.abc import Callable

from ..timers import Timer, call_later

SHARE = 1 / 5

TICK_S = 0.25
"""The shortest wait. Unlike a clock, counting ticks ignores a stall of our own process."""

LEFT_MAX_S = 7.0
"""A long TTL or timeout is no reason to recover slowly."""

WAIT_MAX_S = 8.0

RESERVE_S = 6 * TICK_S
"""For noticing a stall, connecting and resending. A stalled large frame must leave this much."""

JITTER = 0.2
"""Of a tick. Attempts that keep their order would meet the same backends of a round robin again."""

_random = random.SystemRandom()


def wait_s(left_s: float) -> float:
    """How long an attempt gets. `left_s` is negative after the deadline."""
    return SHARE * left_s if left_s > 0 else min(-left_s / 2, WAIT_MAX_S)


class Failover:
    """Calls `attempt` at the times of the rule, while `time_left_s` is finite.

    `attempt` is told whether it is the first, and returns the least time that it needs.
    """

    def __init__(
        self,
        loop: asyncio.AbstractEventLoop,
        time_left_s: Callable[[], float],
        attempt: Callable[[bool], float],
    ) -> None:
        self.attempts = 0
        self._loop = loop
        self._time_left_s = time_left_s
        self._attempt = attempt
        self._timer: Timer | None = None
        self._left_s = LEFT_MAX_S
        """It never rises. A busy client always has a new call, and would never back off."""
        self._waited_s = 0.0
        self._least_s = 0.0

    def start(self, waited_s: float = 0.0, least_s: float = 0.0) -> None:
        """A response is missing since `waited_s`. Idempotent."""
        if self._timer is None:
            self._left_s = LEFT_MAX_S
            self._waited_s = waited_s
            self._least_s = least_s
            self._schedule()

    def stop(self) -> None:
        if self._timer is not None:
            self._timer.cancel()
            self._timer = None
            self.attempts = 0

    def _schedule(self) -> None:
        delay_s = TICK_S * _random.uniform(1 - JITTER, 1 + JITTER)
        self._timer = call_later(self._loop, delay_s, self._tick)

    def _tick(self) -> None:
        left_s = self._time_left_s()
        if left_s == math.inf:
            self.stop()
            return
        self._schedule()
        self._left_s = min(self._left_s - TICK_S, left_s)
        self._waited_s += TICK_S
        due_s = max(wait_s(self._left_s + self._waited_s), self._least_s)
        if self._waited_s + TICK_S / 2 >= due_s:  # the nearest tick
            self._waited_s = 0.0
            self.attempts += 1
            self._least_s = self._attempt(self.attempts == 1)
