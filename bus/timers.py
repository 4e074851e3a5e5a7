"""A monotonic clock and timers that keep running while a test has frozen time.

freezegun replaces `time.monotonic` wherever a module holds it, which also stops asyncio's timers.
The cluster's clocks run on, so a client's keepalives and timeouts must too.
"""

from __future__ import annotations

import asyncio
import contextlib
import math
import threading
import time
from collections.abc import AsyncIterator, Callable
from functools import partial
from types import BuiltinFunctionType
from typing import Protocol

monotonic: Callable[[], float] = partial(
    time.clock_gettime, getattr(time, "CLOCK_UPTIME_RAW", time.CLOCK_MONOTONIC)
)
"""The clock of the real `time.monotonic`, on macOS and elsewhere."""


class Timer(Protocol):
    def cancel(self) -> None: ...


def until_next_period(loop: asyncio.AbstractEventLoop, period_s: float) -> float:
    """The delay until the loop's clock is a multiple of `period_s`, and at least half a period.

    Chores that use it share their wake-ups, which cost an idle process more than the chores do.
    """
    delay_s = period_s - loop.time() % period_s
    return delay_s if delay_s > period_s / 2 else delay_s + period_s


class RealTimeLoop(asyncio.SelectorEventLoop):
    """An event loop of our own, whose clock freezegun does not stop."""

    def time(self) -> float:
        return monotonic()


class _ThreadTimer:
    """Waits on a thread, for an application's loop whose own timers stand still."""

    def __init__(
        self, loop: asyncio.AbstractEventLoop, delay_s: float, callback: Callable[[], object]
    ) -> None:
        self._loop = loop
        self._callback = callback
        self._cancelled = False
        self._thread = threading.Timer(min(delay_s, threading.TIMEOUT_MAX), self._wake_loop)
        self._thread.daemon = True
        self._thread.start()

    def cancel(self) -> None:
        self._cancelled = True
        self._thread.cancel()

    def _wake_loop(self) -> None:
        with contextlib.suppress(RuntimeError):  # the loop has closed
            self._loop.call_soon_threadsafe(self._fire)

    def _fire(self) -> None:
        if not self._cancelled:
            self._callback()


def is_frozen() -> bool:
    return type(time.monotonic) is not BuiltinFunctionType


def call_later(
    loop: asyncio.AbstractEventLoop, delay_s: float, callback: Callable[[], object]
) -> Timer:
    """Like `loop.call_later`. If a freeze begins meanwhile, the callback runs early, or after the
    freeze if that sets the loop's clock back, as a date in 1970 does."""
    if not is_frozen() or isinstance(loop, RealTimeLoop):
        return loop.call_later(delay_s, callback)
    return _ThreadTimer(loop, delay_s, callback)


@contextlib.asynccontextmanager
async def timeout(seconds: float | None) -> AsyncIterator[None]:
    """Like `asyncio.timeout`."""
    if seconds is None:
        yield
        return
    loop = asyncio.get_running_loop()
    now = loop.time if isinstance(loop, RealTimeLoop) else monotonic
    deadline = now() + seconds
    timer: Timer

    def expire() -> None:
        nonlocal timer
        if (left_s := deadline - now()) > 0:
            timer = call_later(loop, left_s, expire)
        else:
            scope.reschedule(-math.inf)

    async with asyncio.timeout(None) as scope:
        timer = call_later(loop, seconds, expire)
        try:
            yield
        finally:
            timer.cancel()


async def sleep(seconds: float) -> None:
    """Like `asyncio.sleep`."""
    with contextlib.suppress(TimeoutError):
        async with timeout(seconds):
            await asyncio.get_running_loop().create_future()
