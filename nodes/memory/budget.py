"""Measures a node's memory against its limit, and shares out what stored data leaves.

All that the node holds apart from its buffers and connections must stay below `state_limit`. The
leaders admit operations by that measure (`protocols/limits/admission.py`).

The *pool* is what queues and caches can have of it. It shrinks if the node measures much else:
empty queues, locks, plugins, connections, or what the estimates miss. What is unused of the pool is
lent to message bodies, volatile values, the buffers (`shares.py`) and the replay of the log.
"""

from __future__ import annotations

from ...protocols.allowances import Allowance
from ...protocols.limits.catalog import RESERVE_MAX, reserve_of
from ...protocols.limits.shortages import Level
from ...protocols.placement.messages import Capacity
from ..config.configuration import NodeConfiguration
from .buffers import Buffers
from .machine import available_bytes
from .meter import Meter
from .shares import CONNECTIONS_BYTES, IDLE_BYTES, LEAST, MIB, pool_of, state_limit

RESERVE_DIVISOR = 20

RESIDENT_SHARE = 0.93
"""Beyond this, memory that is free but resident counts as used."""

SNAPSHOT_BYTES = sum(LEAST) // 2
"""What a plugin's snapshot may take of the buffers' memory. The rest of it counts as used."""

DIVIDE_S = 0.05
"""While the node is busy. With older limits, two fast writers could both take the free memory."""

GROWTH_BYTES_PER_S = 2 << 30
"""No node's state grows this fast. So a node with much free memory can measure less often."""

IDLE_UPDATE_S = 10.0
"""How often a node without requests or writes reads its limits, which takes several files."""

FREE_STEP_BYTES = 8 * MIB
"""The shares follow the pool's free memory in such steps."""


class MemoryBudget:
    """Sets the limits of a node's allowances. Build it first, and give those to their holders."""

    def __init__(self, node: NodeConfiguration, meter: Meter) -> None:
        self.available = 0
        self.use = Level()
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

    def update(self, members: int) -> None:
        """Call it every few seconds: a container can be resized, and other memory changes."""
        is_local_cluster = self._node.parent_pipe is not None
        sharers = max(members, len(self._node.peers)) if is_local_cluster else 1
        self.available = available_bytes(sharers, freed=self._peak_used - self.use.used)
        self._divide()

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
        memory = max(self.use.reserve, self.use.limit - self.use.reserve - IDLE_BYTES)
        queues = node.queue_memory_bytes
        return Capacity(
            pool=memory,
            queues=queues - reserve_of(queues),
            caches=node.cache_memory_bytes,
            disk=disk - reserve_of(disk),
            memory=memory,
        )

    def _incoming_bytes(self) -> int:
        """What takes from the pool for a while, such as snapshots in transfer."""
        return self.allowances.incoming_snapshots.used() + self.buffers.lasting_bytes()

    def _divide(self) -> None:
        allowances, incoming = self.allowances, self._incoming_bytes()
        queues, durable = allowances.queues.used(), allowances.caches.used()
        volatile = allowances.volatile_caches.used()
        self._measure(queues + durable + volatile + incoming)
        pool = min(pool_of(self.available), self.use.limit - self._uncounted) - incoming
        self._lend(allowances.pool, pool_of(self.available))
        # Volatile values give way to both.
        self._lend(allowances.unused, pool - queues - durable)
        self._lend(allowances.caches, pool - queues)
        allowances.volatile_caches.set_limit(self._volatile_limit())
        free = max(0, pool - queues - durable - volatile)
        allowances.spare_replay.set_limit(free // 2)  # Applying the entries may add as much.
        self.buffers.share_out(self.available, free // FREE_STEP_BYTES * FREE_STEP_BYTES)

    def _lend(self, allowance: Allowance, left: int) -> None:
        """In whole MiB, because each change of a limit costs a turn."""
        if (limit := max(self.use.reserve, left // MIB * MIB)) != allowance.limit:
            allowance.set_limit(limit)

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
        self.use = Level(held + max(0, snapshots.used() - SNAPSHOT_BYTES), limit, reserve)
        self._peak_used = max(self._peak_used, self.use.used)

    def _volatile_limit(self) -> int:
        """Volatile values give way before the node is short. Small caches keep some even then."""
        use, own = self.use, self.allowances.volatile_caches.used()
        left = use.limit - use.reserve * 3 // 2 - (use.used - own)
        return max(use.reserve // 4, left // MIB * MIB)
