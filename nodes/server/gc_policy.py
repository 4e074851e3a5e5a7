"""Keeps Python's cycle collector from rescanning the replicated state.

A full collection takes 50 ms with 400,000 locks, so objects that survive one pass are frozen
(`gc.freeze`). Reference counting still frees them. A cycle that was alive when frozen stays until
a full collection, which runs when the heap has grown, and seldom if it is large.

So that little waits for it, what ends with a term, replica, session, queue, connection or request
should leave no cycle. The tests that use `tests/support/cycles.py` check that.
"""

from __future__ import annotations

import asyncio
import gc
import sys

from ...bus.timers import until_next_period

YOUNG = 50_000
"""Allocations between young collections, each of which takes 1 to 2 ms."""

FREEZE_INTERVAL_S = 1.0

MEASURE_INTERVAL_S = 60.0
GROWTH = 1.04
"""A full collection needs this much growth over the smallest heap since the last one."""

LARGE_BLOCKS = 1_500_000
"""Scanning more allocated blocks is a pause that callers notice, so it needs a better reason."""

LARGE_GROWTH = 1.25
LARGE_INTERVAL_S = 86_400.0

NEVER = 1_000_000_000


class Collector:
    """Periodically freezes surviving objects while the loop runs."""

    def __init__(self, loop: asyncio.AbstractEventLoop) -> None:
        self._loop = loop
        self._timer: asyncio.TimerHandle | None = None
        self._measure_at = loop.time() + MEASURE_INTERVAL_S
        self._collected_at = 0.0
        self._least_blocks = 0
        self._collections = 0

    def begin(self) -> None:
        """Freeze all live objects and disable automatic full collections."""
        self._collect_all()
        gc.set_threshold(YOUNG, 20, NEVER)
        self._timer = self._loop.call_later(FREEZE_INTERVAL_S, self._freeze_survivors)

    def end(self) -> None:
        if self._timer is not None:
            self._timer.cancel()

    def _freeze_survivors(self) -> None:
        if _collections() != self._collections:  # an automatic one ran, so the heap grew
            self._collect_and_freeze()
        now = self._loop.time()
        if now >= self._measure_at:
            self._measure_at = now + MEASURE_INTERVAL_S
            self._collect_if_grown(now)
        delay_s = until_next_period(self._loop, FREEZE_INTERVAL_S)
        self._timer = self._loop.call_later(delay_s, self._freeze_survivors)

    def _collect_if_grown(self, now: float) -> None:
        blocks = sys.getallocatedblocks()
        self._least_blocks = min(self._least_blocks, blocks)
        large = blocks > LARGE_BLOCKS or not blocks  # 0 if the allocator does not count them
        if large and now < self._collected_at + LARGE_INTERVAL_S:
            return
        if not blocks or blocks > self._least_blocks * (LARGE_GROWTH if large else GROWTH):
            self._collect_all()

    def _collect_all(self) -> None:
        gc.unfreeze()
        self._collect_and_freeze()
        self._collected_at = self._loop.time()
        self._least_blocks = sys.getallocatedblocks()

    def _collect_and_freeze(self) -> None:
        gc.collect()  # only of what is not frozen
        gc.freeze()
        self._collections = _collections()


def _collections() -> int:
    return sum(generation["collections"] for generation in gc.get_stats())
