"""One timer for a deadline that changes with most turns."""

from __future__ import annotations

import asyncio
from collections.abc import Callable

from ...bus.timers import Timer, call_later, is_frozen
from ..core.policy import NEVER

EARLY_S = 1.0
"""The timer stays set if it is at most this early. Most deadlines move again before it fires."""


class DeadlineTimer:
    def __init__(self, on_due: Callable[[], None], now: Callable[[], float]) -> None:
        self._now = now
        self._on_due = on_due
        self._timer: Timer | None = None
        self._at = NEVER
        self._was_frozen = False

    def set(self, loop: asyncio.AbstractEventLoop, deadline: float) -> None:
        frozen = is_frozen()  # a timer from before a freeze may stand still
        if self._at <= deadline <= self._at + EARLY_S and frozen == self._was_frozen:
            return
        self.cancel()
        self._was_frozen = frozen
        self._at = deadline
        self._timer = call_later(loop, max(0.0, deadline - self._now()), self._fire)

    def cancel(self) -> None:
        if self._timer is not None:
            self._timer.cancel()
        self._at = NEVER

    def _fire(self) -> None:
        self._timer = None
        self._at = NEVER
        self._on_due()
