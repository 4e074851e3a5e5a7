"""A node's memory budget for cached values."""

from __future__ import annotations

from collections.abc import Callable

from .machine import CacheMachine

VOLATILE_BYTES = 256 << 20
"""The bound on volatile caches if the node has no limit."""

BATCH_BYTES = 64 << 10
"""Evict up to this much more than needed, because choosing a victim scans the caches."""

STEP_BYTES = 2 << 20
"""Evicted at once. It exceeds the largest row, so eviction keeps up with writes."""


def volatile_room(limit: int, durable: int) -> int:
    """The bytes that volatile values may take on a node with this limit (0: none)."""
    return max(0, limit - durable) if limit else VOLATILE_BYTES


class Memory:
    """Durable values may take up to `limit` (0: no limit), and volatile ones get the rest."""

    def __init__(self, limit: int = 0, measure_durable: Callable[[], int] = int) -> None:
        self.limit = limit
        self.measure_durable = measure_durable
        self.durable = 0
        """As of the last `refresh`."""
        self.proposed = 0
        """Admitted durable writes that are not applied yet."""
        self.volatile = 0
        self.machines: list[CacheMachine] = []
        """Those with volatile values."""
        self.cleared: list[CacheMachine] = []
        self.evictions = 0

    def release(self, machine: CacheMachine) -> None:
        """Discard a machine with volatile values."""
        self.volatile -= machine.memory
        self.machines.remove(machine)
        for cache in list(machine.tables):
            machine.discard((cache, ""))
        machine.close()

    def refresh(self) -> None:
        if self.limit:
            self.durable = self.measure_durable()

    def fits(self, more: int) -> bool:
        if self.durable + self.proposed + more > self.limit:
            self.refresh()  # Deletions may have made room.
        return self.durable + self.proposed + more <= self.limit

    def excess(self) -> int:
        return self.volatile - volatile_room(self.limit, self.durable)

    def evict(self) -> None:
        """Shrink the largest volatile cache of the fullest home, least recently used first."""
        excess = self.excess()
        if excess <= 0:
            return
        batch = min(BATCH_BYTES, self.volatile >> 8)
        target = max(0, self.volatile - min(STEP_BYTES, excess + batch))
        while self.volatile > target:
            machine = max(self.machines, key=lambda one: one.memory)
            cache, table = max(machine.tables.items(), key=lambda item: item[1].memory)
            before = machine.memory
            machine.shrink(cache, table.memory - min(self.volatile - target, batch + 1))
            self.volatile -= before - machine.memory
