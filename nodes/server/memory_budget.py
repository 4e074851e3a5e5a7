"""Divides the memory of the machine between the queues and caches that have no setting.

Both draw on one pool: the limit of each is what the other leaves. Each refuses its large users an
eighth before its limit, so a runaway writer of one kind leaves room for the other.

The pool counts their own estimates, and not the resident size, which stays high after a deletion.
It shrinks if much else is resident: empty queues, locks, connections, or what the estimates miss.
"""

from __future__ import annotations

from collections.abc import Callable, Sequence
from typing import NamedTuple

from ...protocols.limits.catalog import reserve_of
from ...protocols.mesi.plugin import MesiPlugin
from ...protocols.plugin import Plugin
from ...protocols.queue.plugin import QueuePlugin
from ...protocols.queue.quotas import MEMORY
from ..config.configuration import NodeConfiguration
from ..machine_memory import available_bytes
from ..system import resident_bytes

POOL_SHARE = 0.85
"""The rest is for snapshots in progress, and for what the estimates miss."""

PROCESS_BYTES = 96 << 20
"""The interpreter, the logs in memory and the buffers of connections."""

RESIDENT_SHARE = 0.9
"""For the pool and all else that has been resident."""

LEAST_DIVISOR, LEAST_MAX = 16, 256 << 20

PROMISED_SHARE = 0.75
"""A given `cache_memory_bytes` may exceed the machine, so at most this much is kept for it."""

DIVIDE_S = 0.05
"""While the node is busy. With older limits, two fast writers could both take the free memory."""


class Limits(NamedTuple):
    queues: int
    caches: int
    replay: int
    """For the entries that a restart holds beside the state. Applying them may add as much."""


def least_limit(available: int) -> int:
    """What small users get even if stored data exceeds the pool."""
    return min(available // LEAST_DIVISOR, LEAST_MAX)


def _limit(available: int, left: int) -> int:
    """In whole MiB, because each change of a limit costs a turn and a survey."""
    return max(least_limit(available), left >> 20 << 20)


def divide(
    available: int,
    queues_use: int,
    caches_use: int,
    uncounted: int = 0,
    *,
    evictable: int = 0,
    promised: int = 0,
) -> Limits:
    """Of `caches_use`, the `evictable` bytes give way to queues. Caches may grow to `promised`
    bytes whatever the queues use."""
    pool = int(available * POOL_SHARE) - PROCESS_BYTES
    pool = min(pool, int(available * RESIDENT_SHARE) - uncounted)
    kept_for_caches = max(caches_use - evictable, min(promised, int(pool * PROMISED_SHARE)))
    for_caches = _limit(available, pool - queues_use)
    return Limits(
        queues=_limit(available, pool - kept_for_caches),
        caches=for_caches - reserve_of(for_caches),  # Their reserve comes on top.
        replay=max(0, pool - queues_use - caches_use) // 2,
    )


class MemoryBudget:
    """`wake` gives the named plugin a turn."""

    def __init__(
        self, node: NodeConfiguration, plugins: Sequence[Plugin], wake: Callable[[str], object]
    ) -> None:
        self._node = node
        self._wake = wake
        self._queues = next((one.quotas for one in plugins if isinstance(one, QueuePlugin)), None)
        self._caches = next((one.memory for one in plugins if isinstance(one, MesiPlugin)), None)
        self._available = self._uncounted = self._peak_resident = self._peak_counted = 0
        self._divide_at = 0.0
        self._written = 0, 0

    def update(self, members: int) -> Limits:
        """Call it every few seconds: a container can be resized, and other memory changes."""
        is_local_cluster = self._node.parent_pipe is not None
        sharers = max(members, len(self._node.peers)) if is_local_cluster else 1
        self._available = available_bytes(sharers)
        uses = self._uses()
        self._uncounted = self._measure_uncounted(sum(uses))
        return self._divide(*uses)

    def on_turn(self, now: float, log_writes: int) -> None:
        """The use grows only with the log or with volatile values, so an idle node does nothing."""
        if now < self._divide_at or not self._available:
            return
        written = log_writes, self._caches.volatile if self._caches else 0
        if written != self._written:
            self._divide_at, self._written = now + DIVIDE_S, written
            self._divide(*self._uses())

    def _uses(self) -> tuple[int, int]:
        """Of the queues, and of the caches."""
        queues_use = 0
        if queues := self._queues:
            queues_use = queues.used()[MEMORY]
            queues.forget_usage()
        caches = self._caches
        return queues_use, caches.measure_durable() + caches.volatile if caches else 0

    def _divide(self, queues_use: int, caches_use: int) -> Limits:
        queues, caches, given = self._queues, self._caches, self._node.cache_memory_bytes
        evictable = caches.volatile if caches and not given else 0
        limits = divide(
            self._available,
            queues_use,
            caches_use,
            self._uncounted,
            evictable=evictable,
            promised=given + reserve_of(given),
        )
        if queues and not self._node.has_queue_memory:
            room = limits.caches - (caches_use - evictable)
            crowds_caches = not given and room < reserve_of(limits.caches) // 2
            if (queues.memory_bytes, queues.crowds_caches) != (limits.queues, crowds_caches):
                queues.set_memory(limits.queues, overdraft_max=least_limit(self._available))
                queues.crowds_caches = crowds_caches
                self._wake(QueuePlugin.name)
        if caches and not given and caches.default_limit != limits.caches:
            caches.default_limit = limits.caches
            self._wake(MesiPlugin.name)
        return limits

    def _measure_uncounted(self, counted: int) -> int:
        """What a deletion has freed is still resident, so the peaks are compared too. But values
        of another size may be unable to reuse it, so it counts once the memory is nearly full."""
        resident = resident_bytes()
        self._peak_resident = max(self._peak_resident, resident)
        self._peak_counted = max(self._peak_counted, counted)
        if resident > self._available * RESIDENT_SHARE:
            return resident - counted
        return min(resident - counted, self._peak_resident - self._peak_counted)
