"""Keeps the results that a pipeline of taskiq-pipelines still needs from being evicted.

A `map` or `filter` step sends a task for each item, and then a *collector*. That polls until all
their results are ready, so it would wait for ever for an evicted one. For a `filter`, it also reads
the previous step's result. A label has the result backend keep all these until the collector ends.
"""

from __future__ import annotations

from collections.abc import Mapping
from typing import Any

from taskiq import AsyncBroker, TaskiqMessage, TaskiqMiddleware, TaskiqResult

from .deliveries import current
from .labels import IS_NEEDED, job_options_of
from .stores import CoterieResultBackend

STEPS, STEP_NUMBER = "_pipe_data", "_pipe_current_step"
"""The labels of a pipeline's step."""
COLLECTORS = ("taskiq_pipelines.shared.wait_tasks", "taskiq_pipelines.shared.filter_tasks")
"""Their first argument lists the items' tasks. A further one is the previous step's task."""


def later_steps(broker: AsyncBroker, labels: Mapping[str, Any]) -> list[dict[str, Any]]:
    """Return the steps that follow a task with these parsed labels."""
    if not labels.keys() >= {STEPS, STEP_NUMBER}:
        return []
    return list(broker.serializer.loadb(labels[STEPS])[int(labels[STEP_NUMBER]) + 1 :])


def check_steps(broker: AsyncBroker, body: bytes) -> None:
    """Refuse a key in the pipeline that this task begins, and a bad label of a later step.

    The worker that sends such a step could not tell anybody.
    """
    first = broker.formatter.loads(body)
    job_options_of(first.labels).refuse_key_in("pipeline")
    first.parse_labels()
    for step in later_steps(broker, first.labels):
        job_options_of(step["step_data"].get("labels", {})).refuse_key_in("pipeline")


class PipelineKeeper(TaskiqMiddleware):
    """Keeps the results that a pipeline's map or filter step waits for from being evicted.

    It must come before `PipelineMiddleware`, so that its `post_save` runs afterwards.
    """

    def post_execute(self, message: TaskiqMessage, result: TaskiqResult[Any]) -> None:
        if self._next_step(result).get("step_type") == "filter":
            result.labels[IS_NEEDED] = "1"

    def pre_send(self, message: TaskiqMessage) -> TaskiqMessage:
        if (delivery := current.get()) and delivery.result and STEPS not in message.labels:
            step = self._next_step(delivery.result)
            has_items = step.get("step_type") in ("mapper", "filter")
            if has_items and step["step_data"]["task_name"] == message.task_name:
                message.labels[IS_NEEDED] = "1"
        return message

    async def post_save(self, message: TaskiqMessage, result: TaskiqResult[Any]) -> None:
        backend, delivery = self.broker.result_backend, current.get()
        if message.task_name not in COLLECTORS or not isinstance(backend, CoterieResultBackend):
            return
        if delivery and not delivery.failure:  # A dead letter needs them for its redrive.
            await delivery.ack()  # So does a second delivery.
            items, *previous = message.args
            await backend.allow_eviction([*items, *previous])

    def _next_step(self, result: TaskiqResult[Any]) -> dict[str, Any]:
        """The step that follows a task's result, or an empty one."""
        return {} if result.is_err else next(iter(later_steps(self.broker, result.labels)), {})
