"""Keeps a running node's budget in step with its machine."""

from __future__ import annotations

import contextlib
from collections.abc import Callable

from ...protocols.limits.shortages import Level
from ..system import map_large_blocks, monotonic_s
from .budget import MemoryBudget
from .watch import MemoryWatch

HOLES_BYTES = 384 << 20
"""With less memory left, the holes that large requests leave in the heap would take too much."""


class MemoryUpkeep:
    """`activity` counts the node's requests and writes, and `members` the cluster's nodes.

    `on_measured` gets the node's use whenever that may have changed.
    """

    def __init__(
        self,
        node: str,
        budget: MemoryBudget,
        activity: Callable[[], int],
        members: Callable[[], int],
        on_measured: Callable[[Level, float], None],
    ) -> None:
        self.budget = budget
        self.watch = MemoryWatch(node)
        self._activity = activity
        self._members = members
        self._on_measured = on_measured

    def on_turn(self, now: float) -> None:
        if self.budget.on_turn(now, self._activity()):
            self._on_measured(self.budget.use, now)

    def on_period(self) -> None:
        """Call it once the engine has started, and then every few seconds."""
        budget = self.budget
        if not budget.take_update(monotonic_s(), self._activity()):
            return
        with contextlib.suppress(OSError):  # Without a free descriptor, the limits stay.
            budget.update(self._members())
            if budget.use.limit - budget.use.used < HOLES_BYTES:
                map_large_blocks()
            self.watch.check(budget.available)
            self._on_measured(budget.use, monotonic_s())
