"""Decides which leases the client extends, besides those of a subscription.

A `with` block keeps its message. Telling the core of each block would cost a short job a turn of
the loop. So a timer tells it of the blocks that are still running a moment later.

The messages of one `get_many` wait for each other's blocks, so a block keeps them all.

A loop keeps its messages until the program drops them. The loop's own variable must not count, or a
message that the loop has skipped would stay leased until the next one arrives, perhaps for ever.
"""

from __future__ import annotations

import asyncio
import math
import sys
import weakref
from collections import deque
from collections.abc import Callable
from typing import Any

from ..core.queues.records import KeepRequest, Lease, Receipt
from ..runtime.driver import Driver
from ..runtime.state import ClientState

REPORT_S = 0.25
TIMER_ERROR_S = 0.005
"""A loop may run a timer this much too early."""


class Batch:
    """The leases of one `get_many`, which are in use while a block runs for any of them."""

    def __init__(self, leases: list[Lease]) -> None:
        self.leases = leases
        self.running: dict[Receipt, None] = {}
        for lease in leases:
            lease.receipt.is_used = self.running.__len__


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
        delay_s = min(REPORT_S, max(0.0, lease.held_until - now) / 4)
        if loop is not self._timer_loop or not now < self._report_at <= now + delay_s:
            self._driver.call_later(delay_s + TIMER_ERROR_S, self._report)
            self._report_at, self._timer_loop = now + delay_s, loop

    def _report(self) -> None:
        leases: list[Lease] = []
        batches: dict[Batch, None] = {}
        for _ in range(len(self._entered)):
            message = self._entered.popleft()()
            if message is None:
                continue
            if message._batch is None:
                leases.append(message._lease)
            elif message._batch.running:
                batches[message._batch] = None
        for batch in batches:
            leases += batch.leases
        for lease in leases:
            if not lease.receipt.settled and not lease.receipt.auto_extend:
                self._driver.submit_quietly(KeepRequest(key=lease.queue.name, lease=lease))


def is_used_beyond_loop(reference: Callable[[], object]) -> bool:
    """Whether more than a loop's variable refers to a message."""
    message, unshared = reference(), object()
    return message is not None and sys.getrefcount(message) > sys.getrefcount(unshared) + 1
