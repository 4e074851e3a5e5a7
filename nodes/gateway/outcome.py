"""The result of a call for which several requests wait, each with a timeout of its own.

`asyncio.wait` would cost each of them a timer, a callback and another iteration of the loop.
"""

from __future__ import annotations

import asyncio
import math
from collections.abc import Iterable

TICK_S = 0.01
"""Timeouts are rounded up to this, so that requests that arrive together share a timer."""


class Timeouts:
    """Completes futures after a time."""

    def __init__(self) -> None:
        self._ticks: dict[int, tuple[asyncio.TimerHandle, set[asyncio.Future[None]]]] = {}

    def add(self, waiter: asyncio.Future[None], seconds: float) -> int:
        """Return the tick, with which the caller must `remove` it."""
        loop = waiter.get_loop()
        tick = math.ceil((loop.time() + seconds) / TICK_S)
        if tick in self._ticks:
            self._ticks[tick][1].add(waiter)
        else:
            self._ticks[tick] = loop.call_at(tick * TICK_S, self._expire, tick), {waiter}
        return tick

    def remove(self, waiter: asyncio.Future[None], tick: int) -> None:
        if tick in self._ticks:
            timer, waiters = self._ticks[tick]
            waiters.discard(waiter)
            if not waiters:
                timer.cancel()
                del self._ticks[tick]

    def _expire(self, tick: int) -> None:
        _wake(self._ticks.pop(tick)[1])


class Outcome:
    """Serves as a call's `future`. A request that is cancelled does not affect the others."""

    def __init__(self, timeouts: Timeouts) -> None:
        self.result: object = None
        """A response or an exception, once there is one."""
        self._timeouts = timeouts
        self._waiters: list[asyncio.Future[None]] = []
        self._is_done = False

    def done(self) -> bool:
        return self._is_done

    def set_result(self, result: object) -> None:
        self.result, self._is_done = result, True
        _wake(self._waiters)

    async def wait(self, timeout_s: float | None) -> bool:
        """Return whether the result came in time."""
        if self._is_done:
            return True
        waiter: asyncio.Future[None] = asyncio.Future()
        self._waiters.append(waiter)
        tick = None if timeout_s is None else self._timeouts.add(waiter, timeout_s)
        try:
            await waiter
        finally:
            self._waiters.remove(waiter)
            if tick is not None:
                self._timeouts.remove(waiter, tick)
        return self._is_done


def _wake(waiters: Iterable[asyncio.Future[None]]) -> None:
    for waiter in waiters:
        if not waiter.done():
            waiter.set_result(None)
