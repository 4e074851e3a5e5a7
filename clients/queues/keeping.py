"""Decides which leases the client extends, besides those of a subscription.

A `with` block keeps its message. Telling the core of each block would cost a short job a turn of
the loop. So a timer tells it of the blocks that are still running a moment later.
"""

from __future__ import annotations

import asyncio
import math
import weakref
from collections import deque
from typing import Any

from ..core.queues.records import KeepRequest, Lease
from ..runtime.driver import Driver
from ..runtime.state import ClientState

REPORT_S = 0.25
TIMER_ERROR_S = 0.005
"""A loop may run a timer this much too early."""


class RunningBlocks(ClientState):
    """The messages whose `with` blocks have begun since the last report. For any thread."""

    def __init__(self, driver: Driver) -> None:
        self._driver = driver
        self.after_fork()

    def after_fork(self) -> None:
        self._entered: deque[weakref.ref[Any]] = deque()
        self._report_at = -math.inf
        self._timer_loop: asyncio.AbstractEventLoop | None = None
        """An async client can move to a new loop, and the timer ends with the old one."""

    def add(self, message: object, lease: Lease) -> None:
        self._entered.append(weakref.ref(message))
        now, loop = self._driver.now(), self._driver.loop
        delay_s = min(REPORT_S, max(0.0, lease.expires_at - now) / 4)
        if loop is not self._timer_loop or not now < self._report_at <= now + delay_s:
            self._driver.call_later(delay_s + TIMER_ERROR_S, self._report)
            self._report_at, self._timer_loop = now + delay_s, loop

    def _report(self) -> None:
        for _ in range(len(self._entered)):
            message = self._entered.popleft()()
            if message is not None and not message._lease.receipt.settled:
                lease = message._lease
                self._driver.submit_quietly(KeepRequest(key=lease.queue.name, lease=lease))
