"""Keeps Python's cycle collector from rescanning the replicated state.

A full collection takes 50 ms with 400,000 locks, so objects that survive one pass are frozen
(`gc.freeze`). Reference counting still frees them. Only a cycle that was alive when frozen can
leak; the state has no cycles, and nothing is frozen unless the heap grows.
"""

from __future__ import annotations

import asyncio
import gc

YOUNG = 50_000
"""Allocations between young collections, each of which takes 1 to 2 ms."""

FREEZE_INTERVAL_S = 1.0

NEVER = 1_000_000_000


class Collector:
    """Periodically freezes surviving objects while the loop runs."""

    def __init__(self, loop: asyncio.AbstractEventLoop) -> None:
        self._loop = loop
        self._timer: asyncio.TimerHandle | None = None

    def begin(self) -> None:
        """Freeze all live objects and disable full collections."""
        gc.collect()
        gc.freeze()
        gc.set_threshold(YOUNG, 20, NEVER)
        self._timer = self._loop.call_later(FREEZE_INTERVAL_S, self._freeze_survivors)

    def end(self) -> None:
        if self._timer is not None:
            self._timer.cancel()

    def _freeze_survivors(self) -> None:
        if gc.get_count()[1]:  # a young collection ran, so the heap grew
            gc.collect(1)
            gc.freeze()
        self._timer = self._loop.call_later(FREEZE_INTERVAL_S, self._freeze_survivors)
