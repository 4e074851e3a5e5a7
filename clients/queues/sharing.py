"""Lets callers share one request.

The first caller submits it, and the others join it while the core has not acted on it. Each has a
future of its own, so it gets its own result and can be cancelled alone. All of this runs on the
client's loop.
"""

from __future__ import annotations

import asyncio
import contextlib
from collections import deque
from itertools import chain, repeat
from typing import Any

from ...protocols.queue.messages import Row, RowOptions, Settlement
from ..core.queues.declarations import Defaults
from ..core.queues.plugin import QueueClientPlugin
from ..core.queues.records import PLUGIN, Lease, PutRequest, Receiver, SettleRequest, Subscription
from ..runtime.driver import Driver


class Callers:
    """Takes the place of a shared request's future."""

    __slots__ = ("_driver", "futures")

    def __init__(self, driver: Driver, *futures: Any) -> None:
        self._driver = driver
        self.futures = deque(futures)

    def done(self) -> bool:
        return False

    def split(self, count: int) -> Callers:
        """Remove and return the first callers."""
        self._driver.on_split()
        return Callers(self._driver, *[self.futures.popleft() for _ in range(count)])

    def set_result(self, result: object) -> None:
        """Give each caller its item of a list, or None if it has none. Other results go to all."""
        items = chain(result, repeat(None)) if type(result) is list else repeat(result)
        for future, item in zip(self.futures, items, strict=False):
            try:
                future.set_result(item)
            except (asyncio.InvalidStateError, RuntimeError):  # cancelled, or its loop has closed
                release(self._driver, item)
        self.futures.clear()


class BackgroundSettlement:
    """A `Part` that settles a message."""

    __slots__ = ("_has_joined", "is_done", "lease", "result", "row")

    def __init__(self, lease: Lease, row: Settlement) -> None:
        self.lease, self.row = lease, row
        self.result: object = None
        self.is_done = self._has_joined = False

    def join(self, driver: Driver) -> None:
        if not (self._has_joined or self.is_done):  # `commit` may post it twice
            self._has_joined = True
            try:
                if driver.core is None:  # after a fork, or a reopening
                    driver.attach()
                join_settlement(driver, self, self.lease, self.row)
            except Exception as error:
                self.set_result(error)

    def set_result(self, result: object) -> None:
        self.result = result
        self.is_done = True


def join_settlement(driver: Driver, future: object, lease: Lease, row: Settlement) -> None:
    """Have `future` get a settlement's outcome. It asks for no flush. Raises `CoterieError`."""
    queues: QueueClientPlugin | None = driver.plugins.get(PLUGIN)
    if queues is not None and (request := queues.join_settlement(lease, row)):
        request.future.futures.append(future)
    else:
        request = SettleRequest(key=lease.queue.name, rows=[row], leases=[lease], is_shared=True)
        request.future = Callers(driver, future)
        driver.submit(request, may_wait=True)


def join_put(
    driver: Driver,
    future: asyncio.Future[Any],
    name: str,
    defaults: Defaults,
    row: Row,
    options: RowOptions | None,
) -> tuple[PutRequest, int]:
    """Have `future` get the outcome of a put that may wait for room without a limit.

    Return its request and its place there. Raises `CoterieError`.
    """
    queues: QueueClientPlugin | None = driver.plugins.get(PLUGIN)
    if queues is not None and (put := queues.join_put(name, defaults, row, options)):
        put.future.futures.append(future)
        driver.on_added(put)
        return put, len(put.rows) - 1
    callers = Callers(driver, future)
    put = PutRequest(key=name, defaults=defaults, rows=[row], waits=True)
    if options is not None:
        put.options[0] = options
    put.future, put.split = callers, callers.split
    driver.submit(put)
    return put, 0


def leave_put(driver: Driver, put: PutRequest, place: int) -> None:
    """Undo `join_put`, as far as `Driver.cancel` undoes a put."""
    queues: QueueClientPlugin | None = driver.plugins.get(PLUGIN)
    is_current = driver.core is not None and put.queue.client == driver.core.client
    if queues is not None and is_current and not put.completed:
        driver.cancel(queues.singles_of(put)[place])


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
