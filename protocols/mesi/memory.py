"""A node's memory budget for cached values."""

from __future__ import annotations

from collections.abc import Callable

from ..allowances import Allowance
from ..limits.catalog import allowance_of
from .messages import VOLATILE_BYTES
from .state.machine import CacheMachine

BATCH_BYTES = 64 << 10
"""Evict up to this much more than needed, because choosing a victim scans the caches."""

STEP_BYTES = 2 << 20
"""Evicted at once. It exceeds the largest row, so eviction keeps up with writes."""


TABLE_BYTES = 600
"""The overhead of a durable cache in one partition."""


def volatile_room(limit: int, durable: int, default_limit: int = 0) -> int:
    """The bytes that volatile values may take. Small caches keep theirs at any durable size."""
    total = limit or default_limit
    room = max(total - durable, allowance_of(total)) if total else VOLATILE_BYTES
    return room if limit else min(room, VOLATILE_BYTES)


class Memory:
    """Durable values may take up to a limit, and volatile ones get the rest.

    `limit` is the operator's. Without it, `default_limit` follows `allowance`, and refuses nothing.
    0 means none.
    """

    def __init__(
        self,
        limit: int = 0,
        measure_durable: Callable[[], int] = int,
        allowance: Allowance | None = None,
        volatile_allowance: Allowance | None = None,
    ) -> None:
        self.limit = limit
        self.default_limit = 0
        self.measure_durable = measure_durable
        self.durable = 0
        """As of the last `refresh`."""
        self.volatile = 0
        self.machines: list[CacheMachine] = []
        """Those with volatile values."""
        self.cleared: list[CacheMachine] = []
        self.evictions = 0
        self._volatile_before = self._added_at_limit = 0
        self._volatile_allowance = volatile_allowance or Allowance()
        if allowance is not None:
            allowance.follow(self._on_limit)

    def _on_limit(self, limit: int) -> None:
        self.default_limit = limit

    def release(self, machine: CacheMachine) -> None:
        """Discard a machine with volatile values."""
        self.volatile -= machine.memory
        self._volatile_before = self.volatile
        self.machines.remove(machine)
        for cache in list(machine.tables):
            machine.discard((cache, ""))
        machine.close()

    @property
    def durable_limit(self) -> int:
        return self.limit or self.default_limit

    def refresh(self) -> None:
        if self.durable_limit:
            self.durable = self.measure_durable()

    def excess(self) -> int:
        if not self.volatile:
            return 0
        room = volatile_room(self.limit, self.durable, self.default_limit)
        if self.limit:  # Only a write at the operator's limit may exceed it.
            room = min(room, max(self.limit - self.durable, self._added_at_limit))
        return self.volatile - min(room, self._volatile_allowance.limit)

    def evict(self) -> None:
        """Call it after each change of the volatile values."""
        if self.limit and self.limit - self.durable < allowance_of(self.limit):
            self._added_at_limit += max(0, self.volatile - self._volatile_before)
        else:
            self._added_at_limit = 0
        if (excess := self.excess()) > 0:
            self._shrink(excess)
        self._volatile_before = self.volatile

    def _shrink(self, excess: int) -> None:
        """Shrink the largest volatile cache of the fullest home, least recently used first."""
        batch = min(BATCH_BYTES, self.volatile >> 8)
        target = max(0, self.volatile - min(STEP_BYTES, excess + batch))
        while self.volatile > target:
            machine = max(self.machines, key=lambda one: one.memory)
            cache, table = max(machine.tables.items(), key=lambda item: item[1].memory)
            before = machine.memory
            machine.shrink(cache, table.memory - min(self.volatile - target, batch + 1))
            self.volatile -= before - machine.memory
