"""Lets the tasks of an async client share one request.

The first task submits it, and the others join it while the core has not acted on it. Each task
awaits a future of its own, so it gets its own result and can be cancelled alone.
"""

from __future__ import annotations

import asyncio
import contextlib
from collections import deque
from itertools import chain, repeat
from typing import Any

from ...protocols.queue.messages import Settlement
from ..core.queues.plugin import QueueClientPlugin
from ..core.queues.records import PLUGIN, Lease, Receiver, SettleBatch, Subscription
from ..runtime.driver import Driver


class Callers:
    """Takes the place of a shared request's future."""

    __slots__ = ("_driver", "futures")

    def __init__(self, driver: Driver, *futures: asyncio.Future[Any]) -> None:
        self._driver = driver
        self.futures = deque(futures)

    def done(self) -> bool:
        return False

    def split(self, count: int) -> Callers:
        """Remove and return the first callers."""
        self._driver.on_split()
        return Callers(self._driver, *[self.futures.popleft() for _ in range(count)])

    def set_result(self, result: object) -> None:
        """Give each caller its item of a list, or None if it has none. An error goes to all."""
        items = chain(result, repeat(None)) if type(result) is list else repeat(result)
        for future, item in zip(self.futures, items, strict=False):
            try:
                future.set_result(item)
            except (asyncio.InvalidStateError, RuntimeError):  # cancelled, or its loop has closed
                release(self._driver, item)
        self.futures.clear()


def join_settlement(
    driver: Driver, future: asyncio.Future[Any], lease: Lease, row: Settlement
) -> None:
    """Have `future` get the outcome of a settlement. Raises `CoterieError`."""
    queues: QueueClientPlugin | None = driver.plugins.get(PLUGIN)
    if queues is not None and (batch := queues.join_settlement(lease, row)):
        batch.future.futures.append(future)
    else:
        batch = SettleBatch(key=lease.queue.name, rows=[row], leases=[lease], is_shared=True)
        batch.future = Callers(driver, future)
        driver.submit(batch)


def join_receiver(driver: Driver, future: asyncio.Future[Any], sub: Subscription) -> Receiver:
    """Have `future` get a `Lease`, an error, or None to ask again. Raises `CoterieError`."""
    queues: QueueClientPlugin | None = driver.plugins.get(PLUGIN)
    if queues is not None and (receiver := queues.join_receiver(sub)):
        receiver.future.futures.append(future)
        driver.flush_soon()
        return receiver
    callers = Callers(driver, future)
    receiver = Receiver(key=sub.name, defaults=sub.defaults, subscription=sub, waits=True)
    receiver.future, receiver.split = callers, callers.split
    driver.submit(receiver)
    return receiver


def leave_receiver(driver: Driver, future: asyncio.Future[Any], receiver: Receiver) -> None:
    """Undo `join_receiver`. A message that is on its way to `future` is released on arrival."""
    if future.done() and not future.cancelled():
        release(driver, future.result())
    elif receiver.is_queued and future in receiver.future.futures:
        queues: QueueClientPlugin | None = driver.plugins.get(PLUGIN)
        if queues is not None and queues.leave_receiver(receiver):
            receiver.future.futures.remove(future)
            with contextlib.suppress(RuntimeError):  # the task was left behind on a closed loop
                driver.flush_soon()


def release(driver: Driver, result: object) -> None:
    """Give a caller's message back, if the result is one."""
    if type(result) is Lease:
        driver.cancel(Receiver(queue=result.queue, completed=True, result=[result]))
