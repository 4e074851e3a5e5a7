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
    """Removes the sender's `delay` label from a failed task, so that its retry starts at once.

    It must be the last middleware, because taskiq calls `on_error` in reverse order.
    """

    def on_error(
        self, message: TaskiqMessage, result: TaskiqResult[Any], exception: BaseException
    ) -> None:
        task = self.broker.find_task(message.task_name)
        # Any other retry middleware may read the label as its back-off.
        retries = {
            type(middleware).on_error
            for middleware in self.broker.middlewares
            if isinstance(middleware, SimpleRetryMiddleware | SmartRetryMiddleware)
        }
        if retries == {SimpleRetryMiddleware.on_error} and not (task and "delay" in task.labels):
            message.labels.pop("delay", None)
