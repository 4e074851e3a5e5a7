"""Every process declares the same schedules again and again, and runs their jobs."""

from __future__ import annotations

from typing import Any

from .....protocols.queue.messages import SCHEDULE_HEADER
from ..clock import WALL_START_S
from ..mix import SCHEDULED_QUEUE, SCHEDULES
from .process import Process

VISIBILITY_US = 2_000_000


class ScheduleUser:
    def __init__(self, process: Process) -> None:
        self._process = process
        self._checkers = process.checkers.schedules
        self._queue = process.client.queue(SCHEDULED_QUEUE, visibility=VISIBILITY_US / 1e6)

    async def run(self) -> None:
        process, checkers = self._process, self._checkers
        while not process.finishing:
            if process.chance(0.3):
                await process.attempt(self._declare(process.random.choice(list(checkers))), 0.1)
            await process.attempt(self._work())
        if process.checkers.healed_s is None:  # Another process replaces this one.
            return
        while process.checkers.missing_runs():
            await process.attempt(self._work())
        for checker in checkers.values():
            checker.is_closed = True
        for name in checkers:
            await process.attempt(self._queue.unschedule(name))

    async def _declare(self, name: str) -> None:
        cron, period_s = SCHEDULES[name]
        times: dict[str, Any] = {"cron": cron} if cron else {"every": period_s}
        await self._queue.schedule(name, b"run", **times)
        self._checkers[name].is_declared = True

    async def _work(self) -> None:
        await self._process.rest(0.2)
        for message in await self._queue.get_many(4, 1.0):
            checker = self._checkers[message.headers[SCHEDULE_HEADER]]
            checker.on_run(message.id, message.enqueued_at - WALL_START_S)
            await self._process.attempt(message.ack())
