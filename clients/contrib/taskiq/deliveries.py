"""Settles each message by what became of its task.

taskiq acks a task that has failed, and retries by sending a copy. The queue would count both as
successes. So a middleware watches each task: a failure becomes a dead letter, and a retry becomes a
nack. A nack cannot change the body, so the copy, which has the count of retries, waits in a cache
for the next delivery.
"""

from __future__ import annotations

import asyncio
import uuid
from collections.abc import Awaitable, Callable
from contextvars import ContextVar
from typing import Any, NamedTuple

from taskiq import TaskiqMessage, TaskiqMiddleware, TaskiqResult
from taskiq.exceptions import NoResultError

from ...cache.cache import AsyncCache
from ...cache.keys import key
from ...errors import StaleLease
from ...queues.message import AsyncMessage
from ...queues.queue import AsyncQueue
from ..retrying import COPY_TTL_S, can_retry_in_place, describe
from .cluster import call, logger
from .leases import Background

UNACKED_DELAY_S = 5

current: ContextVar[Delivery | None] = ContextVar("coterie_delivery", default=None)


class Put(NamedTuple):
    body: bytes
    delay_s: float
    priority: int

    async def send(self, queue: AsyncQueue, persist: bool = True, room_wait_s: float = 0.0) -> None:
        dedup_id = uuid.uuid4().hex if persist else None
        await call(
            lambda: queue.put(
                self.body, delay=self.delay_s, priority=self.priority, dedup_id=dedup_id
            ),
            persist=persist,
            room_wait_s=room_wait_s,
        )


class Source(NamedTuple):
    """The queue that a worker listens to."""

    queue: AsyncQueue
    copies: AsyncCache
    max_deliveries: int
    background: Background


class Delivery:
    """A message in a worker. The client extends its lease until it is settled."""

    def __init__(self, lease: AsyncMessage, source: Source) -> None:
        self.lease, self.source = lease, source
        self.task_id = ""
        self.failure = ""
        self.result: TaskiqResult[Any] | None = None
        self.retry: Put | None = None
        self.is_settled = False

    def _key(self) -> str:
        """The time tells apart the messages of a queue that was deleted and created again."""
        return key(self.source.queue.name, self.lease.id, self.lease.enqueued_at)

    async def body(self) -> bytes:
        if self.lease.deliveries == 1:
            return self.lease.raw
        return await call(lambda: self.source.copies.get(self._key())) or self.lease.raw

    def is_retried_by(self, task_id: str, queue: AsyncQueue) -> bool:
        is_same = task_id == self.task_id and queue.name == self.source.queue.name
        return is_same and not (self.retry or self.is_settled)

    async def ack(self) -> None:
        await self._settle(self._finish)

    async def ack_or_nack(self) -> None:
        try:
            await self.ack()
        except Exception as error:  # An unsettled lease would be extended forever.
            self.nack(describe(error))

    async def reject(self, reason: str) -> None:
        logger.error("Message %s of %r is dead: %s", self.lease.id, self.source.queue.name, reason)
        await self._settle(lambda: call(lambda: self.lease.reject(reason)))

    def nack(self, reason: str) -> None:
        self.source.background.settle(lambda: self.lease.nack(UNACKED_DELAY_S, reason=reason))

    async def _settle(self, action: Callable[[], Awaitable[None]]) -> None:
        try:
            await action()
        except StaleLease:
            name = self.source.queue.name
            logger.warning("Message %s of %r lost its lease; it may run again", self.lease.id, name)
        self.is_settled = True

    async def _finish(self) -> None:
        lease, retry, result = self.lease, self.retry, self.result
        queue, copies, max_deliveries, background = self.source
        if retry and self.failure and can_retry_in_place(lease.deliveries, max_deliveries):
            await call(lambda: copies.set(self._key(), retry.body, ttl=retry.delay_s + COPY_TTL_S))
            await call(lambda: lease.nack(retry.delay_s, reason=self.failure))
            return
        if retry:
            await retry.send(queue)
        # A middleware that retries through a schedule source leaves `NoResultError`.
        if self.failure and not retry and result and not isinstance(result.error, NoResultError):
            await call(lambda: lease.reject(self.failure))
        elif result and lease.deliveries == 1 < max_deliveries:
            await background.ack(lease)
        else:  # Whoever acks early relies on it, and a crash could use up the last delivery.
            await call(lease.ack)
        if lease.deliveries > 1:
            await call(lambda: copies.delete(self._key()))


class Watcher(TaskiqMiddleware):
    """Tells each delivery what became of its task. It must be the first middleware, so that it sees
    the tasks in the order of their deliveries."""

    def __init__(self) -> None:
        super().__init__()
        self._unstarted: dict[str, list[Delivery]] = {}

    def expect(self, delivery: Delivery) -> Callable[[], Awaitable[None]]:
        """Return the ack of a delivery that goes to taskiq now."""
        self._unstarted.setdefault(delivery.task_id, []).append(delivery)

        async def ack() -> None:
            self._forget(delivery)  # The caller of `listen` may run no middleware.
            await delivery.ack()

        return ack

    def _forget(self, delivery: Delivery) -> None:
        if delivery in (same_id := self._unstarted.get(delivery.task_id, [])):
            same_id.remove(delivery)
            if not same_id:
                del self._unstarted[delivery.task_id]

    def pre_execute(self, message: TaskiqMessage) -> TaskiqMessage:
        if (same_id := self._unstarted.get(message.task_id)) and (task := asyncio.current_task()):
            delivery = same_id[0]
            self._forget(delivery)
            current.set(delivery)
            task.add_done_callback(lambda _: self._on_done(task, delivery))
        return message

    def on_error(
        self, message: TaskiqMessage, result: TaskiqResult[Any], exception: BaseException
    ) -> None:
        if (delivery := current.get()) and not isinstance(exception, NoResultError):
            delivery.failure, delivery.result = describe(exception), result

    def post_execute(self, message: TaskiqMessage, result: TaskiqResult[Any]) -> None:
        if delivery := current.get():
            delivery.result = result

    def _on_done(self, task: asyncio.Task[Any], delivery: Delivery) -> None:
        """taskiq drops a message if a middleware raises. Its lease would be extended forever."""
        if delivery.is_settled:
            return
        error = None if task.cancelled() else task.exception()
        if delivery.retry and not error and not task.cancelled():  # With manual acks, none follows.
            delivery.source.background.settle(delivery.ack_or_nack)
            return
        reason = describe(error) if error else delivery.failure
        reason = reason or "NotAcked: the task ended without an ack"
        logger.error("Task %s will run again: %s", delivery.task_id, reason, exc_info=error)
        delivery.nack(reason)
