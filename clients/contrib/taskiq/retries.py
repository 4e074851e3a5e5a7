"""Keeps a sender's `delay` out of the retries of `SimpleRetryMiddleware`, which copies all labels.

`kick` cannot do that: there, a copied `delay` looks like a back-off that a middleware has set.
"""

from __future__ import annotations

from typing import Any

from taskiq import (
    SimpleRetryMiddleware,
    SmartRetryMiddleware,
    TaskiqMessage,
    TaskiqMiddleware,
    TaskiqResult,
)


class DelayRemover(TaskiqMiddleware):
    """Removes a failed task's `delay`, unless it is a back-off.

    It must be the last middleware, because taskiq calls `on_error` in reverse order.
    """

    def on_error(
        self, message: TaskiqMessage, result: TaskiqResult[Any], exception: BaseException
    ) -> None:
        task = self.broker.find_task(message.task_name)
        has_back_off = self._has(SmartRetryMiddleware) or (task and "delay" in task.labels)
        if self._has(SimpleRetryMiddleware) and not has_back_off:
            message.labels.pop("delay", None)

    def _has(self, kind: type[TaskiqMiddleware]) -> bool:
        return any(isinstance(one, kind) for one in self.broker.middlewares)
