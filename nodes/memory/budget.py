"""Divides the memory of the machine between the queues and caches that have no setting.

Both draw on one pool: the limit of each is what the other leaves. Each refuses its large users an
eighth before its limit, so a runaway writer of one kind leaves room for the other.

The pool counts their own estimates, and not the resident size, which stays high after a deletion.
It shrinks if much else is resident: empty queues, locks, connections, or what the estimates miss.

The buffers' shares (`shares.py`) follow what the pool has free.
"""

from __future__ import annotations

from collections.abc import Callable, Sequence
from typing import NamedTuple

from ...protocols.limits.catalog import reserve_of
from ...protocols.mesi.plugin import MesiPlugin
from ...protocols.placement.messages import Capacity
from ...protocols.plugin import Plugin
from ...protocols.queue.plugin import QueuePlugin
from ...protocols.queue.quotas import DISK, MEMORY
from ..config.configuration import NodeConfiguration
from ..system import resident_bytes
from .machine import available_bytes
from .shares import MIB, Shares, pool_of, shares_of

RESIDENT_SHARE = 0.9
"""For the pool and all else that has been resident."""

LEAST_DIVISOR, LEAST_MAX = 16, 256 << 20

PROMISED_SHARE = 0.75
"""A given `cache_memory_bytes` may exceed the machine, so at most this much is kept for it."""

DIVIDE_S = 0.05
"""While the node is busy. With older limits, two fast writers could both take the free memory."""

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
    return max(least_limit(available), left >> 20 << 20)


def _pool(available: int, uncounted: int) -> int:
    return min(pool_of(available), int(available * RESIDENT_SHARE) - uncounted)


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
    """`wake` gives the named plugin a turn.

    `incoming_bytes` returns what takes from the pool for a while, such as snapshots in transfer.
    """

    def __init__(
        self,
        node: NodeConfiguration,
        plugins: Sequence[Plugin],
        wake: Callable[[str], object],
        incoming_bytes: Callable[[], int] = int,
    ) -> None:
        self.available = 0
        self.on_divided: Callable[[Limits], None] = lambda _: None
        self._incoming_bytes = incoming_bytes
        self._followers: list[Callable[[Shares, int], None]] = []
        self._followed = 0, 0
        """The available and the free bytes that the followers have their shares of."""
        self._node = node
        self._wake = wake
        self._queues = next((one.quotas for one in plugins if isinstance(one, QueuePlugin)), None)
        self._caches = next((one.memory for one in plugins if isinstance(one, MesiPlugin)), None)
        self._uncounted = self._peak_resident = self._peak_counted = 0
        self._divide_at = 0.0
        self._written = 0, 0
        self._update_at = 0.0
        self._activity = 0

    def follow(self, follower: Callable[[Shares, int], None]) -> None:
        """Call `follower` with the shares and the pool's free bytes, now and when they change."""
        self._followers.append(follower)
        if self.available:
            follower(shares_of(*self._followed), self._followed[1])

    def take_update(self, now: float, activity: int) -> bool:
        """Whether a periodic `update` is due. `activity` counts the node's requests and writes."""
        if activity == self._activity and now < self._update_at:
            return False
        self._activity = activity
        self._update_at = now + IDLE_UPDATE_S
        return True

    def update(self, members: int) -> Limits:
        """Call it every few seconds: a container can be resized, and other memory changes."""
        is_local_cluster = self._node.parent_pipe is not None
        sharers = max(members, len(self._node.peers)) if is_local_cluster else 1
        uses = self._uses()
        counted = sum(uses) + self._incoming_bytes()
        self.available = available_bytes(sharers, freed=max(0, self._peak_counted - counted))
        self._uncounted = self._measure_uncounted(counted)
        return self._divide(*uses)

    def on_turn(self, now: float, log_writes: int) -> None:
        """The use grows only with the log or with volatile values, so an idle node does nothing."""
        if now < self._divide_at or not self.available:
            return
        written = log_writes, self._caches.volatile if self._caches else 0
        if written != self._written:
            self._divide_at, self._written = now + DIVIDE_S, written
            self._divide(*self._uses())

    def capacity(self) -> Capacity:
        """The bytes at which this node's large queues and caches get `Full`."""
        node = self._node
        pool = max(least_limit(self.available), _pool(self.available, self._uncounted))
        queues = node.queue_memory_bytes if node.has_queue_memory else 0
        disk = self._queues.limits()[DISK] if self._queues else 0
        return Capacity(
            pool=pool - reserve_of(pool),
            queues=queues - reserve_of(queues),
            caches=node.cache_memory_bytes,
            disk=disk - reserve_of(disk),
        )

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
        incoming = self._incoming_bytes()
        limits = divide(
            self.available,
            queues_use,
            caches_use,
            self._uncounted,
            evictable=evictable,
            promised=given + reserve_of(given),
            incoming=incoming,
        )
        if queues and not self._node.has_queue_memory and queues.memory_bytes != limits.queues:
            queues.set_memory(limits.queues, overdraft_max=least_limit(self.available))
            self._wake(QueuePlugin.name)
        if caches and not given and caches.default_limit != limits.caches:
            caches.default_limit = limits.caches
            self._wake(MesiPlugin.name)
        pool = _pool(self.available, self._uncounted)
        self._share_out(pool - incoming - queues_use - caches_use)
        self.on_divided(limits)
        return limits

    def _share_out(self, free: int) -> None:
        free = max(0, free) // FREE_STEP_BYTES * FREE_STEP_BYTES
        if (self.available, free) != self._followed:
            self._followed = self.available, free
            shares = shares_of(self.available, free)
            for follower in self._followers:
                follower(shares, free)

    def _measure_uncounted(self, counted: int) -> int:
        """What a deletion has freed is still resident, so the peaks are compared too. But values
        of another size may be unable to reuse it, so it counts once the memory is nearly full."""
        resident = resident_bytes()
        self._peak_resident = max(self._peak_resident, resident)
        self._peak_counted = max(self._peak_counted, counted)
        if resident > self.available * RESIDENT_SHARE:
            return resident - counted
        return min(resident - counted, self._peak_resident - self._peak_counted)
