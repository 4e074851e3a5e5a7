"""Receives and acks in batches. taskiq handles one message per turn of the loop, so each would
otherwise take two requests of its own, which cost more than a short task."""

from __future__ import annotations

import asyncio
import time
from collections import deque
from collections.abc import Awaitable, Callable

from ...errors import CoterieError
from ...queues.message import AsyncMessage
from ...queues.queue import AsyncQueue
from .cluster import call, logger

BATCH_MAX = 100
BATCH_S = 0.1
"""A batch has as many messages as the worker has lately taken in this time."""
HOLD_S = 0.5
"""After this time, what a busy worker has not taken goes back to the queue."""
ACK_DELAY_S = 0.02
UNCONFIRMED_MAX = 250
CLOSE_S = 3


class Background:
    """Settles messages while the worker goes on."""

    def __init__(self) -> None:
        self._tasks: set[asyncio.Task[None]] = set()
        self._acks: list[AsyncMessage] = []
        self._send_at = 0.0

    def settle(self, action: Callable[[], Awaitable[None]]) -> None:
        async def run() -> None:
            try:
                await call(action)
            except CoterieError as error:
                logger.warning("A message was not settled, and may run again: %s", error)

        task = asyncio.create_task(run())
        self._tasks.add(task)
        task.add_done_callback(self._tasks.discard)

    async def ack(self, lease: AsyncMessage) -> None:
        if len(self._acks) + len(self._tasks) >= UNCONFIRMED_MAX:
            self._send_acks()
            await call(lease.ack)
            return
        if (now := time.monotonic()) > self._send_at or not self._acks:
            self._send_at = now + ACK_DELAY_S
            asyncio.get_running_loop().call_later(ACK_DELAY_S, self._send_acks)
        self._acks.append(lease)

    def _send_acks(self) -> None:
        while self._acks:  # The client joins the acks of one turn.
            self.settle(self._acks.pop().ack)

    async def finish(self) -> None:
        """In an outage this gives up, and the leases expire."""
        self._send_acks()
        if self._tasks:
            await asyncio.wait(self._tasks, timeout=CLOSE_S)


class Leases:
    """The messages of one queue, for one caller at a time."""

    def __init__(self, queue: AsyncQueue, background: Background) -> None:
        self._messages = queue.messages(auto_extend=True)
        self._background = background
        self._waiting: deque[AsyncMessage] = deque()
        self._batch_size, self._received_at = 0, 0.0
        self._timer: asyncio.TimerHandle | None = None

    async def take(self) -> AsyncMessage:
        if not self._waiting:
            fits = self._batch_size * BATCH_S / max(time.monotonic() - self._received_at, 1e-6)
            count = max(1, min(int(fits), 2 * self._batch_size, BATCH_MAX))
            self._waiting.extend(await call(lambda: self._messages.get_many(count)))
            self._batch_size, self._received_at = len(self._waiting), time.monotonic()
            if self._timer:
                self._timer.cancel()
            self._timer = asyncio.get_running_loop().call_later(HOLD_S, self._give_back)
        return self._waiting.popleft()

    async def close(self) -> None:
        self._give_back()
        await self._messages.close()

    def _give_back(self) -> None:
        while self._waiting:
            self._batch_size = 0
            self._background.settle(self._waiting.popleft().release)
