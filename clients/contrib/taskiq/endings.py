"""Ends what waits for a task that will never run."""

from __future__ import annotations

import asyncio
from collections.abc import Mapping
from contextvars import ContextVar
from typing import Any

from taskiq import AsyncBroker, TaskiqMessage, TaskiqMiddleware, TaskiqResult

from ...errors import Unavailable
from ...queues.queue import Queue
from ...queues.views import PeekedMessage
from .._shared.workers.cancellations import Cause
from .._shared.workers.job_options import KEY_OPTION
from .._shared.workers.jobs import describe
from .._shared.workers.unrun import TaskCancelled, is_sent_again
from .labels import IS_NEEDED
from .pipelines import later_steps
from .schedules import decode

END_S = 10.0
"""How long `end_cancelled` waits for the worker's loop, which may be blocked or have ended."""

_kept: ContextVar[tuple[str, str] | None] = ContextVar("coterie_kept", default=None)
"""The id of the duplicate that was just sent, and that of the task with its key."""


def end_cancelled(
    broker: AsyncBroker,
    loop: asyncio.AbstractEventLoop,
    queue: Queue,
    job: PeekedMessage,
    cause: Cause,
) -> None:
    """Fail the results of a task and of its pipeline. The result backend runs on `loop`."""
    try:
        task, _ = decode(broker, job.body, job)
    except Exception:  # It is another program's.
        return
    key = str(task.labels.get(KEY_OPTION, ""))
    if is_sent_again(
        queue, key, lambda one: broker.formatter.loads(one.body).task_id == task.task_id
    ):
        return
    last_steps = later_steps(broker, task.labels)[-1:]
    labels = {IS_NEEDED: "1"} if IS_NEEDED in task.labels else {}

    async def fail() -> None:
        await fail_result(broker, task.task_id, TaskCancelled.because(cause), labels)
        for step in last_steps:
            await fail_result(broker, step["task_id"], TaskCancelled.because(cause), {})

    try:
        asyncio.run_coroutine_threadsafe(asyncio.wait_for(fail(), END_S), loop).result(END_S)
    except Exception as error:  # Each backend has its own errors for an outage.
        raise Unavailable(describe(error)) from error


async def fail_result(
    broker: AsyncBroker, task_id: str, error: Exception, labels: Mapping[str, Any]
) -> None:
    """Store `error` as the result of a task that has none yet."""
    if not await broker.result_backend.is_result_ready(task_id):
        result: TaskiqResult[Any] = TaskiqResult(
            is_err=True, return_value=None, execution_time=0, labels=dict(labels), error=error
        )
        await broker.result_backend.set_result(task_id, result)


class KeptTask(TaskiqMiddleware):
    """Lets the `kiq` of a duplicate return the task that has its key.

    A broker gets it with its first duplicate, so that other programs' sends pay nothing for it.
    """

    @classmethod
    def return_from_kiq(cls, broker: AsyncBroker, duplicate_id: str, kept_id: str) -> None:
        if not any(isinstance(one, cls) for one in broker.middlewares):
            broker.add_middlewares(cls())
        _kept.set((duplicate_id, kept_id))

    def post_send(self, message: TaskiqMessage) -> None:
        if (ids := _kept.get()) and ids[0] == message.task_id:
            _kept.set(None)
            message.task_id = ids[1]
