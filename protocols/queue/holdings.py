"""Counts the memory and the disk space that the queues of one node use."""

from __future__ import annotations

from collections.abc import Callable, Iterator
from typing import Any

from ..limits.catalog import ALLOWANCE_BYTES, Largest, reserve_of
from ..limits.shortages import Level
from ..plugin import Port
from ..replica.body_files import UNLIMITED
from .state.queue import Queue
from .state.records import RECORD_BYTES, ROW_BYTES
from .state.table import QueueTable

UNCOUNTED_DEDUP_BYTES = ALLOWANCE_BYTES

RUN_WORKER = "start a worker of that queue, which records their results"
PURGE_DEAD = (
    "redrive the dead letters, discard them with 'coterie queue purge --dead', or set the queue's"
    " dead_retention"
)


class Tables:
    """The node's partitions, and what they will use once their bodies have gone to disk.

    `spills` is False on a node without body files.
    """

    port: Port

    def __init__(self, resident_max: int) -> None:
        self.spills = False
        self.resident_max = resident_max
        """The bodies that each partition may keep in memory."""
        self._used: tuple[int, int] | None = None

    def __iter__(self) -> Iterator[QueueTable]:
        machine: Callable[[int], Any] = self.port.machine
        return (machine(group) for group in self.port.groups() if group)

    def find(self, name: str) -> Queue | None:
        return next((table.queues[name] for table in self if name in table.queues), None)

    def count_queues(self) -> int:
        return sum(len(table.queues) for table in self)

    def excess(self, table: QueueTable) -> int:
        """Return the bytes of bodies above the partition's limit, which will soon go to disk."""
        return max(0, table.shared.resident - self.resident_max) if self.spills else 0

    def used(self) -> tuple[int, int]:
        """The memory and the disk space. The figures are kept until `forget_usage`."""
        if self._used is None:
            memory = disk = 0
            for table in self:
                shared = table.shared
                disk += shared.files.ledger.bytes + shared.resident
                if shared.bytes:
                    memory += shared.memory - self.excess(table)
            self._used = memory, disk
        return self._used

    def forget_usage(self) -> None:
        """Call it before entries are applied."""
        self._used = None


class _QueueHoldings:
    """Lists each queue's bytes for an `Account`. `of` says which bytes count for the limit."""

    def __init__(self, tables: Tables) -> None:
        self._tables = tables

    def of(self, queue: Queue) -> int:
        raise NotImplementedError

    def _is_mostly_dead(self, queue: Queue) -> bool:
        raise NotImplementedError

    def share(self, name: str) -> int:
        queue = self._tables.find(name)
        return 0 if queue is None else self.of(queue)

    def parts(self) -> Iterator[tuple[str, str, int]]:
        for table in self._tables:
            for name, queue in table.queues.items():
                yield name, queue.prefix, self.of(queue)

    def explain(self, largest: Largest) -> Largest:
        queue = self._tables.find(largest.name)
        if queue is not None and 2 * (count := queue.store.cancelled.count) > queue.store.count:
            return largest._replace(detail=f", mostly in {count} cancelled tasks", step=RUN_WORKER)
        if queue is None or (dead := len(queue.store.dead)) <= len(queue.store.leased):
            return largest
        if not self._is_mostly_dead(queue):
            return largest
        return largest._replace(detail=f", mostly in {dead} dead letters", step=PURGE_DEAD)


class MemoryHoldings(_QueueHoldings):
    """Counts the queues' memory. `limit` is the operator's `queue_memory_bytes`, or 0."""

    limit = 0

    def level(self, more: int = 0) -> Level:
        used = self._tables.used()[0] + more if self.limit else 0
        return Level(used, self.limit, reserve_of(self.limit))

    def of(self, queue: Queue) -> int:
        """The memory that a consumer can free, and the node cannot.

        So a plain backlog counts only with its index, because its bodies can go to disk.
        The first dedup ids do not count, because they outlast their messages.
        """
        usage = queue.store.usage
        fixed = usage.fixed - min(queue.dedup.bytes, UNCOUNTED_DEDUP_BYTES)
        return fixed if self._tables.spills else fixed + usage.resident

    def _is_mostly_dead(self, queue: Queue) -> bool:
        store, dead = queue.store, len(queue.store.dead)
        others = len(store.waiting) + len(store.delayed)
        return dead > others and dead * RECORD_BYTES > store.fresh.count


class DiskHoldings(_QueueHoldings):
    """Counts the queues' disk space. `limit` and `ceiling` are those of the node's `Room`."""

    limit = ceiling = UNLIMITED

    @property
    def most(self) -> int:
        return max(1, min(self.limit, self.ceiling))

    def level(self, more: int = 0) -> Level:
        return Level(self._tables.used()[1] + more, self.most, reserve_of(self.limit))

    def of(self, queue: Queue) -> int:
        return queue.store.usage.sealed + queue.store.usage.resident

    def _is_mostly_dead(self, queue: Queue) -> bool:
        return 2 * (queue.store.bytes + queue.store.length * ROW_BYTES) < self.of(queue)
