"""Counts many queues between turns, and only when someone asks for the status.

A node that delayed its status would look dead. So it responds at once with its last figures, and
marks them as `outdated` while it counts. Whoever needs current ones waits, or asks again.
"""

from __future__ import annotations

import asyncio
from collections.abc import Callable
from typing import Any

from ...protocols.queue.stats import Census

AT_ONCE_MAX = 500
"""So few queues are counted for each status."""

REUSE_S, REUSE_S_PER_QUEUE = 2.0, 0.000_2
"""How long figures count as current. It keeps a polling tool to about a tenth of a core."""


class QueueCensus:
    def __init__(self, begin: Callable[[], Census], clock: Callable[[], float]) -> None:
        self._begin = begin
        self._clock = clock
        self._last: Census | None = None
        self._current_until = 0.0
        self._task: asyncio.Task[None] | None = None

    def summary(self) -> dict[str, Any]:
        census, last = self._begin(), self._last
        if census.left <= AT_ONCE_MAX:
            self._last = None
            return census.finish()
        if last is None or last.groups != census.groups:
            last = census  # No figures are better than those of queues that others now report.
        elif self._clock() < self._current_until:
            return last.summary()
        self._start()
        return {**last.summary(), "count": census.left, "outdated": True}

    async def refresh(self) -> None:
        """Return when `summary` has new figures. Concurrent callers share the work."""
        if self._begin().left > AT_ONCE_MAX:
            await asyncio.shield(self._start())

    def _start(self) -> asyncio.Task[None]:
        if self._task is None or self._task.done():
            self._task = asyncio.create_task(self._count())
        return self._task

    async def _count(self) -> None:
        census = self._begin()
        while census.left:
            census.step()
            await asyncio.sleep(0)
        self._last = census
        self._current_until = self._clock() + REUSE_S + REUSE_S_PER_QUEUE * census.count
