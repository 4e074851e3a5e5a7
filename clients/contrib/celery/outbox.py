# mypy: allow-untyped-calls
"""Stores the messages whose publishers do not wait: events, replies and unconfirmed tasks.

Puts that are in flight together may be stored in any order. So each queue has one batch in flight,
and the next gathers meanwhile. The batches are sent from the client's own thread.
"""

from __future__ import annotations

import asyncio
import contextlib
import logging
from collections import deque
from collections.abc import Callable
from typing import NamedTuple

from kombu.exceptions import OperationalError

from ....bus.timers import monotonic, sleep
from ....bus.unpatched import os_rlock
from ....protocols.queue.messages import ADD, Row, RowOptions
from ...core.queues.puts import BATCH_BYTES
from ...errors import CoterieError, Full, TooLarge
from ...queues.queue import AsyncQueue, Queue
from ...runtime import forks, lifecycle
from ...runtime.channel import Channel, on_loop
from ...runtime.sync_api import blocking
from .._shared.breaker import Breaker

logger = logging.getLogger("coterie.celery")

UNCONFIRMED_MAX = 1_000
UNCONFIRMED_BYTES_MAX = 8 * 2**20
"""At either limit, a publisher waits for room."""
GATHER_S = 0.1
"""The pause after a batch of events. A commit for every few would cost more CPU than the tasks."""
WARN_EVERY_S = 60.0


class PublishFailed(OperationalError):
    """Messages that were published earlier, with `confirm_publish: False`, were not confirmed.

    The cause says whether they may have been stored. It is none of the transport's connection
    errors, because kombu would hide those by repeating only the present call.
    """

    task_ids: tuple[str, ...] = ()
    """The tasks among those messages."""


class Outgoing(NamedTuple):
    row: Row
    task_id: str | None
    is_expendable: bool
    """Whether its loss is only logged."""
    gathers: bool = False
    """Whether the next message to its queue may wait for `GATHER_S`."""
    key: str = ""


def _options_of(batch: list[Outgoing]) -> tuple[RowOptions, ...]:
    has_keys = any(one.key for one in batch)
    return tuple(RowOptions(one.key, ADD) for one in batch) if has_keys else ()


class _Lane:
    """One queue's unconfirmed messages, including those in flight."""

    def __init__(self, queue: AsyncQueue) -> None:
        self.queue = queue
        self.messages: deque[Outgoing] = deque()
        self.finished = 0
        self.sender: asyncio.Task[None] | None = None

    def batch(self, count_max: int) -> list[Outgoing]:
        batch: list[Outgoing] = []
        size = 0
        for message in self.messages:
            size += len(message.row.body)
            if batch and (size > BATCH_BYTES or len(batch) >= count_max):
                break
            batch.append(message)
        return batch


class Outbox:
    """One per client, so that the order holds across the connections of kombu's pool."""

    def __init__(self, channel: Channel, breaker: Breaker) -> None:
        self._impl = self  # for `blocking`
        self._channel = channel
        self._breaker = breaker
        self.after_fork()
        forks.register(self)

    def after_fork(self) -> None:
        """The parent sends its own messages."""
        self._lock = os_rlock()
        self._lanes: dict[str, _Lane] = {}
        self._count = 0
        self._bytes = 0
        self._progress = asyncio.Event()
        self._failed: list[str | None] = []
        self._cause: BaseException | None = None
        self._warn_at = 0.0

    def add(self, queue: Queue, message: Outgoing) -> None:
        """Wait for room, but not for the commit. Raises `PublishFailed`, and then adds nothing."""
        loop, driver = self._channel.attach(), self._channel.driver
        assert isinstance(loop, asyncio.AbstractEventLoop)
        driver.before_close[self.flush] = None
        while (lane := self._admit(queue, message)) is None:
            self._wait(self._has_room)
        if lane.sender is None:
            loop.call_soon_threadsafe(self._start_senders)
        if lifecycle.has_exited():  # a later `atexit` handler publishes
            self.flush()

    def flush(self, queue: str | None = None) -> None:
        """Wait until what was added so far, to one queue or to all, is stored or has failed."""
        forks.check()
        with self._lock:
            lanes = [lane for name, lane in self._lanes.items() if queue in (None, name)]
            ends = [(lane, lane.finished + len(lane.messages)) for lane in lanes if lane.messages]
        if ends:
            with contextlib.suppress(CoterieError):  # the client has closed
                self._wait(lambda: all(lane.finished >= end for lane, end in ends))

    def raise_failure(self) -> None:
        """Raise `PublishFailed`, once, for what has failed since the last call."""
        forks.check()
        with self._lock:
            failed, cause = self._failed, self._cause
            self._failed, self._cause = [], None
        if failed:
            error = PublishFailed(
                f"{len(failed)} earlier messages were not confirmed: {cause}. "
                "This error's task_ids lists the tasks to send again"
            )
            error.task_ids = tuple(filter(None, failed))
            raise error from cause

    def _has_room(self) -> bool:
        return self._count < UNCONFIRMED_MAX and self._bytes < UNCONFIRMED_BYTES_MAX

    def _admit(self, queue: Queue, message: Outgoing) -> _Lane | None:
        with self._lock:
            if not message.is_expendable:
                self.raise_failure()  # It would be stored in place of those that have failed.
            if not self._has_room():
                return None
            if (lane := self._lanes.get(queue.name)) is None:
                on_driver = AsyncQueue(self._channel.driver, queue.name, queue._impl._defaults)
                lane = self._lanes[queue.name] = _Lane(on_driver)
            self._count += 1
            self._bytes += len(message.row.body)
            lane.messages.append(message)
            return lane

    # On the client's loop

    @on_loop()
    async def _until(self, condition: Callable[[], bool]) -> None:
        self._start_senders()  # in case a signal interrupted `add`
        while not condition():
            self._progress.clear()
            await self._progress.wait()

    _wait = blocking(_until)

    def _start_senders(self) -> None:
        with self._lock:
            for lane in self._lanes.values():
                lane.sender = lane.sender or asyncio.create_task(self._send(lane))

    async def _send(self, lane: _Lane) -> None:
        count_max = UNCONFIRMED_MAX
        while batch := self._next_batch(lane, count_max):
            try:
                with self._breaker.watch(on_loop=True):
                    rows = tuple(one.row for one in batch)
                    await lane.queue._put(rows, True, None, True, _options_of(batch))
            except Exception as error:
                if isinstance(error, Full | TooLarge) and len(batch) > 1:
                    count_max = len(batch) // 2  # A batch is all or nothing, and a part may fit.
                else:
                    self._fail(lane, error)
            else:
                self._finish(lane, len(batch))
                count_max = min(2 * count_max, UNCONFIRMED_MAX)
            if batch[-1].gathers:
                await sleep(GATHER_S)

    def _next_batch(self, lane: _Lane, count_max: int) -> list[Outgoing]:
        with self._lock:
            if not lane.messages:
                del self._lanes[lane.queue.name]
            return lane.batch(count_max)

    def _finish(self, lane: _Lane, count: int) -> list[Outgoing]:
        with self._lock:
            finished = [lane.messages.popleft() for _ in range(count)]
            lane.finished += count
            self._count -= count
            self._bytes -= sum(len(one.row.body) for one in finished)
        self._progress.set()
        return finished

    def _fail(self, lane: _Lane, error: Exception) -> None:
        """Fail the waiting messages too. They would overtake, or each wait for another timeout."""
        with self._lock:
            finished = self._finish(lane, len(lane.messages))
            if failed := [one.task_id for one in finished if not one.is_expendable]:
                self._failed += failed
                self._cause = error
        if failed:  # There may be no next call to raise it.
            text = "%d messages to %r were not confirmed: %s. The tasks among them: %s"
            logger.error(text, len(failed), lane.queue.name, error, list(filter(None, failed)))
        elif (now := monotonic()) >= self._warn_at:
            self._warn_at = now + WARN_EVERY_S
            logger.warning("Dropping events, control replies and failed tasks: %s", error)
