"""Marks a `delay` that a caller gives in place of the decorator's.

taskiq merges the two before a broker sees them, but only the decorator's can be a back-off.
"""

from __future__ import annotations

from typing import Any

from taskiq import AsyncTaskiqDecoratedTask
from taskiq.kicker import AsyncKicker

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
