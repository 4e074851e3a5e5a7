"""Lets a sent task's `wait_result` watch its result, where taskiq would poll."""

from __future__ import annotations

import math
from typing import Any

from taskiq import AsyncTaskiqTask, TaskiqResult
from taskiq.exceptions import TaskiqResultTimeoutError

from ....bus.timers import monotonic
from .stores import CoterieResultBackend


def watched(task: AsyncTaskiqTask[Any]) -> AsyncTaskiqTask[Any]:
    """Return the task, which watches its result if that is in the cluster."""
    if type(task) is AsyncTaskiqTask and isinstance(task.result_backend, CoterieResultBackend):
        task.__class__ = _WatchedTask  # It keeps whatever taskiq has given it.
    return task


class _WatchedTask(AsyncTaskiqTask[Any]):
    result_backend: CoterieResultBackend[Any]

    async def wait_result(
        self,
        check_interval: float = 0.2,
        timeout: float = -1.0,
        with_logs: bool = False,
    ) -> TaskiqResult[Any]:
        deadline = monotonic() + (timeout if timeout > 0 else math.inf)
        with self.result_backend.changes(self.task_id) as changes:
            while not await self.is_ready():
                if (left_s := deadline - monotonic()) <= 0:
                    raise TaskiqResultTimeoutError(timeout=timeout)
                await changes.wait_async(left_s)
        return await self.get_result(with_logs=with_logs)
