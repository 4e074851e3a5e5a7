"""Keeps a caller's labels apart from the decorator's, which taskiq merges.

Only the decorator's `delay` can be a back-off, so a caller's gets a mark.
"""

from __future__ import annotations

import functools
from typing import Any

from taskiq import AsyncTaskiqDecoratedTask
from taskiq.brokers.shared_broker import SharedDecoratedTask
from taskiq.kicker import AsyncKicker

from .waiting import watched

DELAY_IS_GIVEN = "_delay_is_given"


class Task(AsyncTaskiqDecoratedTask[Any, Any]):
    def kicker(self) -> AsyncKicker[Any, Any]:
        kicker = super().kicker()
        kicker.__class__ = _Kicker  # It keeps whatever taskiq has given it.
        return kicker


class _Kicker(AsyncKicker[Any, Any]):
    def with_labels(self, **labels: str | float) -> AsyncKicker[Any, Any]:
        if "delay" in labels and "delay" in self.labels:
            labels[DELAY_IS_GIVEN] = True
        return super().with_labels(**labels)

    async def kiq(self, *args: Any, **kwargs: Any) -> Any:
        return watched(await super().kiq(*args, **kwargs))


@functools.cache
def copy_labels_of_shared_tasks() -> None:
    """taskiq writes a caller's labels into a shared task, whose later sends would have its key."""
    kicker_of = SharedDecoratedTask.kicker

    @functools.wraps(kicker_of)
    def with_own_labels(task: SharedDecoratedTask[Any, Any]) -> AsyncKicker[Any, Any]:
        kicker: AsyncKicker[Any, Any] = kicker_of(task)
        kicker.labels = dict(kicker.labels)
        return kicker

    SharedDecoratedTask.kicker = with_own_labels  # type: ignore[method-assign, assignment]
