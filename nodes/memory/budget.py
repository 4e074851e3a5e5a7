"""Measures a node's memory against its limit, and divides it between queues and caches.

All that the node holds apart from its buffers and connections must stay below `state_limit`. The
engine admits operations by that measure (`protocols/limits/memory.py`).

Queues and caches that have no setting draw on one pool: the limit of each is what the other leaves.
Each refuses its large users an eighth before its limit, so a runaway writer of one kind leaves
memory for the other. The pool counts their own estimates. It shrinks if the node measures much
else: empty queues, locks, plugins, connections, or what the estimates miss.

The buffers' shares (`shares.py`) follow what the pool has free.
"""

from __future__ import annotations

from typing import NamedTuple

from ...protocols.limits.catalog import RESERVE_MAX, reserve_of
from ...protocols.limits.memory import MemoryUse
from ...protocols.placement.messages import Capacity
from ..config.configuration import NodeConfiguration
from .buffers import Buffers
from .machine import available_bytes
from .meter import Meter
from .shares import CONNECTIONS_BYTES, IDLE_BYTES, LEAST, MIB, SMALLEST_NODE_BYTES, pool_of

STATE_SHARE = 0.9
UNDERSIZED_STATE_SHARE = 0.7
"""A node below the smallest size would otherwise have too little even for the idle process."""

RESERVE_DIVISOR = 20

RESIDENT_SHARE = 0.93
"""Beyond this, memory that is free but resident counts as used."""

SNAPSHOT_BYTES = sum(LEAST) // 2
"""What a plugin's snapshot may take of the buffers' memory. The rest of it counts as used."""

LEAST_DIVISOR, LEAST_MAX = 16, 256 << 20

PROMISED_SHARE = 0.75
"""A given `cache_memory_bytes` may exceed the machine, so at most this much is kept for it."""

DIVIDE_S = 0.05
"""While the node is busy. With older limits, two fast writers could both take the free memory."""

GROWTH_BYTES_PER_S = 2 << 30
"""No node's state grows this fast. So a node with much free memory can measure less often."""

IDLE_UPDATE_S = 10.0
"""How often a node without requests or writes reads its limits, which takes several files."""

FREE_STEP_BYTES = 8 * MIB
"""The shares follow the pool's free memory in such steps."""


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
    return max(least_limit(available), left // MIB * MIB)


def state_limit(available: int) -> int:
    """What a node may hold. The rest is for its buffers and its connections, or for a restart.

    Clients may connect after the node has filled, so their part stays free even without them.
    """
    kept = sum(LEAST) + CONNECTIONS_BYTES
    if available < SMALLEST_NODE_BYTES:
        return min(SMALLEST_NODE_BYTES - kept, int(available * UNDERSIZED_STATE_SHARE))
    return min(available - kept, int(available * STATE_SHARE))


def _pool(available: int, uncounted: int) -> int:
    return min(pool_of(available), state_limit(available) - uncounted)


def divide(
    available: int,
    queues_use: int,
    caches_use: int,
    uncounted: int = 0,
    *,
    evictable: int = 0,
    promised: int = 0,
    incoming: int = 0,
) -> Limits:
    """Of `caches_use`, the `evictable` bytes give way to queues. Caches may grow to `promised`
    bytes whatever the queues use. Other holders have `incoming` bytes of the pool."""
    pool = _pool(available, uncounted) - incoming
    kept_for_caches = max(caches_use - evictable, min(promised, int(pool * PROMISED_SHARE)))
    for_caches = _limit(available, pool - queues_use)
    return Limits(
        queues=_limit(available, pool - kept_for_caches),
        caches=for_caches - reserve_of(for_caches),  # Their reserve comes on top.
        replay=max(0, pool - queues_use - caches_use) // 2,
    )


class MemoryBudget:
    """Sets the limits of a node's allowances. Build it first, and give those to their holders."""

    def __init__(self, node: NodeConfiguration, meter: Meter) -> None:
        self.available = 0
        self.use = MemoryUse()
        self.buffers = Buffers()
        self.allowances = self.buffers.of_protocols
        self._node = node
        self._meter = meter
        self._uncounted = self._peak_used = 0
        self._divide_at = 0.0
        self._divided_activity = 0
        self._update_at = 0.0
        self._activity = 0

    def buffered_bytes(self) -> int:
        """What all buffers hold now."""
        return sum([allowance.used() for allowance in self.buffers.allowances])

    def take_update(self, now: float, activity: int) -> bool:
        """Whether a periodic `update` is due. `activity` counts the node's requests and writes."""
        if activity == self._activity and now < self._update_at and not self.use.is_short:
            return False
        self._activity = activity
        self._update_at = now + IDLE_UPDATE_S
        return True

    def update(self, members: int) -> Limits:
        """Call it every few seconds: a container can be resized, and other memory changes."""
        is_local_cluster = self._node.parent_pipe is not None
        sharers = max(members, len(self._node.peers)) if is_local_cluster else 1
        self.available = available_bytes(sharers, freed=self._peak_used - self.use.used)
        return self._divide()

    def on_turn(self, now: float, activity: int) -> bool:
        """Measure and divide again if that is due, and return whether it was. The use grows only
        with `activity`, so an idle node does nothing."""
        if now < self._divide_at or not self.available or activity == self._divided_activity:
            return False
        self._divide()
        free = self.use.limit - self.use.reserve - self.use.used
        self._divide_at = now + max(DIVIDE_S, free / GROWTH_BYTES_PER_S)
        self._divided_activity = activity
        return True

    def capacity(self, disk: int) -> Capacity:
        """The bytes at which this node's large queues and caches get `Full`, or it is short.

        They do not follow the use, so that equal machines report the same.
        `disk` is the limit of the queues' disk space.
        """
        node = self._node
        pool = max(least_limit(self.available), pool_of(self.available))
        memory = max(least_limit(self.available), self.use.limit - self.use.reserve - IDLE_BYTES)
        queues = node.queue_memory_bytes if node.has_queue_memory else 0
        return Capacity(
            pool=pool - reserve_of(pool),
            queues=queues - reserve_of(queues),
            caches=node.cache_memory_bytes,
            disk=disk - reserve_of(disk),
            memory=memory,
        )

    def _uses(self) -> tuple[int, int]:
        """Of the queues, and of the caches."""
        allowances = self.allowances
        return (
            allowances.queues.used(),
            allowances.caches.used() + allowances.volatile_caches.used(),
        )

    def _incoming_bytes(self) -> int:
        """What takes from the pool for a while, such as snapshots in transfer."""
        return self.allowances.incoming_snapshots.used() + self.buffers.lasting_bytes()

    def _divide(self) -> Limits:
        queues_use, caches_use = self._uses()
        allowances, given = self.allowances, self._node.cache_memory_bytes
        evictable = 0 if given else allowances.volatile_caches.used()
        incoming = self._incoming_bytes()
        self._measure(queues_use + caches_use + incoming)
        limits = divide(
            self.available,
            queues_use,
            caches_use,
            self._uncounted,
            evictable=evictable,
            promised=given + reserve_of(given),
            incoming=incoming,
        )
        if not self._node.has_queue_memory and allowances.queues.limit != limits.queues:
            allowances.queue_overdraft.set_limit(least_limit(self.available))
            allowances.queues.set_limit(limits.queues)
        if not given and allowances.caches.limit != limits.caches:
            allowances.caches.set_limit(limits.caches)
        allowances.volatile_caches.set_limit(self._volatile_limit())
        allowances.spare_replay.set_limit(limits.replay)
        free = max(0, _pool(self.available, self._uncounted) - incoming - queues_use - caches_use)
        self.buffers.share_out(self.available, free // FREE_STEP_BYTES * FREE_STEP_BYTES)
        return limits

    def _measure(self, counted: int) -> None:
        """Update `use`. `counted` are the bytes that the pool knows of."""
        available = self.available
        passing = self.buffered_bytes() - self.buffers.lasting_bytes()
        passing += min(CONNECTIONS_BYTES, self.buffers.connections.used())
        limit, resident_max = state_limit(available), int(available * RESIDENT_SHARE)
        reserve = min(available // RESERVE_DIVISOR, RESERVE_MAX)
        self._uncounted = self._meter.uncounted(counted + passing, resident_max)
        # A heap with many holes reaches `resident_max` first, so that has a reserve too.
        if (left := resident_max - (self._meter.resident_bytes - passing)) < reserve:
            self._uncounted = max(self._uncounted, limit - left - counted)
        # Large chunks fit only if the node holds less.
        held, snapshots = counted + self._uncounted, self.allowances.plugin_snapshots
        snapshots.set_limit(SNAPSHOT_BYTES + max(0, limit - reserve - held) // 2)
        self.use = MemoryUse(held + max(0, snapshots.used() - SNAPSHOT_BYTES), limit, reserve)
        self._peak_used = max(self._peak_used, self.use.used)

    def _volatile_limit(self) -> int:
        """Volatile values give way before the node is short. Small caches keep some even then."""
        use, own = self.use, self.allowances.volatile_caches.used()
        left = use.limit - use.reserve * 3 // 2 - (use.used - own)
        return max(use.reserve // 4, left // MIB * MIB)
