"""Settles each job by what became of its task.

taskiq acks a task that has failed, and retries by sending a copy. The queue would count both as
successes. So a middleware watches each task: a failure becomes a dead letter, and a retry
changes the job's body.
"""

from __future__ import annotations

import asyncio
import inspect
from collections.abc import Awaitable, Callable
from contextvars import ContextVar
from functools import partial, update_wrapper
from typing import Any

from taskiq import TaskiqMessage, TaskiqMiddleware, TaskiqResult
from taskiq.exceptions import NoResultError

from .._shared.workers.jobs import Job, Put, describe
from .._shared.workers.waiting import logger
from .listener import Listener

current: ContextVar[Delivery | None] = ContextVar("coterie_delivery", default=None)
worker_brokers: set[object] = set()
"""The listening brokers, if this process is a `taskiq worker`."""


def in_worker() -> bool:
    """Whether the caller waits out an outage. A thread that a task starts inherits no context."""
    return current.get() is not None or bool(worker_brokers)


class Delivery:
    """A job that taskiq has been given."""

    def __init__(self, job: Job, listener: Listener, task_id: str) -> None:
        self.job = job
        self.listener = listener
        self.task_id = task_id
        self.failure = ""
        self.result: TaskiqResult[Any] | None = None
        self.retry: Put | None = None
        self.is_settled = False
        self.waits_for_thread = False

    def may_retry_on(self, queue_name: str) -> bool:
        return queue_name == self.job.source.queue.name and not (self.retry or self.is_settled)

    def on_refused(self, error: Exception) -> None:
        """Keep the job as a dead letter, because its result or a next step was not stored."""
        self.failure = self.failure or describe(error)

    def give_back(self) -> None:
        """Return the job to its queue unstarted."""
        self.is_settled = True
        self.listener.intake.in_background(self.job.release)

    async def ack(self) -> None:
        if (settle := self.finish()) is not None:
            await self.listener.settle(settle)

    def finish(self) -> Callable[[], None] | None:
        """Return the call that settles the job, unless nobody needs to wait for it."""
        job, result = self.job, self.result
        if self.is_settled:
            return None
        self.is_settled = True
        if self.retry:
            return partial(job.retry, self.retry.body, self.retry.delay_s, self.failure)
        # A middleware that retries through a schedule source leaves `NoResultError`.
        if self.failure and result and not isinstance(result.error, NoResultError):
            return partial(job.reject, self.failure)
        # Whoever acks early relies on it, and a crash could use up the last delivery.
        if result is None or job.is_last:
            return partial(job.ack, wait=True)
        self.listener.ack_soon(job)
        return None


class CheckedFunction:
    """A sync task's function. Its job waits for a thread after all middleware, so it asks again.

    A process pool gets the plain function, because only this process knows the job.
    """

    def __init__(self, function: Callable[..., Any]) -> None:
        update_wrapper(self, function)
        self._function = function
        vars(self)["__call__"] = function  # where taskiq looks for an object's type hints

    def __call__(self, /, *args: Any, **kwargs: Any) -> Any:
        if (delivery := current.get()) and delivery.waits_for_thread:
            delivery.waits_for_thread = False
            # A job that was acked early must run.
            if not (delivery.is_settled or delivery.job.may_start()):
                delivery.give_back()
                raise NoResultError
        return self._function(*args, **kwargs)

    def __reduce__(self) -> tuple[Any, ...]:
        return partial, (self._function,)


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

    async def pre_execute(self, message: TaskiqMessage) -> TaskiqMessage:
        if (same_id := self._unstarted.get(message.task_id)) and (task := asyncio.current_task()):
            delivery = same_id[0]
            self._forget(delivery)
            current.set(delivery)
            task.add_done_callback(lambda _: self._on_done(task, delivery))
            if not await delivery.listener.may_start(delivery.job):
                delivery.give_back()
                raise asyncio.CancelledError  # taskiq has no other way to skip a task
            if delivery.job.is_redriven:
                message.labels.pop("_retries", None)
            self._check_in_thread(delivery, message.task_name)
        return message

    def _check_in_thread(self, delivery: Delivery, task_name: str) -> None:
        task = self.broker.find_task(task_name)
        if task is None or inspect.iscoroutinefunction(task.original_func):
            return
        delivery.waits_for_thread = True
        if not isinstance(task.original_func, CheckedFunction):
            task.original_func = CheckedFunction(task.original_func)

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
        # With manual acks, none follows a retry.
        is_retried = delivery.retry and not error and not task.cancelled()
        settle = delivery.finish() if is_retried else None
        if settle is None:
            reason = describe(error) if error else delivery.failure
            reason = reason or "NotAcked: the task ended without an ack"
            logger.error("Task %s will run again: %s", delivery.task_id, reason, exc_info=error)
            settle = partial(delivery.job.nack, reason)
        delivery.listener.intake.in_background(settle)
