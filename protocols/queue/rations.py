"""Bounds the leases of a queue while a replica is short of memory.

A message on disk takes almost no memory until it is leased or fails. So a queue gets a `Ration` of
leases. It cannot simply stop, because acks free memory.
A delayed message also grows when it comes due, so it then waits until the ration could lease it.
"""

from __future__ import annotations

from collections.abc import Callable, Sequence
from typing import NamedTuple

from ..limits.catalog import MEMORY
from ..plugin import Shortage
from .state.queue import Queue
from .state.records import RECORD_BYTES

RATION_MIN, RATION_MAX = 1_000, 10_000
"""Bounds on the leases of a `Ration`, until the queues have to share them."""

RATION_DIVISOR = 16 << 10
"""Of a reserve, for the leases of a `Ration`. Each takes up to a KiB."""


class Ration(NamedTuple):
    """How many more messages a queue may lease. With `no_fresh`, only those that have a record."""

    leases: int
    no_fresh: bool

    def withheld(self, queue: Queue) -> int:
        """The ready messages that could be leased but for this ration."""
        store = queue.store
        if not self.leases:
            return store.available + len(store.suspects)
        return store.fresh.count if self.no_fresh else 0

    def delays(self, queue: Queue) -> int | None:
        """None if a queue's delays may end. Otherwise only this many may end, in groups that have
        no message to offer."""
        store, wanted = queue.store, max(1, self.leases)
        # Messages behind a delay do not count, or they would wait for themselves.
        if store.waiting.count - store.behind_delay < wanted:
            return None
        return wanted - store.heads.count - len(store.suspects) - store.aside.count


def ration_of(
    queue: Queue, shortages: Sequence[Shortage], count_queues: Callable[[], int]
) -> Ration:
    """Return how many more messages a queue may lease while replicas are short of memory.

    Once a reserve is used up, a failing backlog stays on disk, instead of becoming more dead
    letters than the memory holds. If that is the reserve of a node's whole memory, its queues also
    share the ration of one. Each keeps one lease, so that its worker can go on.
    """
    store, reserve = queue.store, min(one.reserve for one in shortages)
    most = min(RATION_MAX, max(RATION_MIN, reserve // RATION_DIVISOR))
    exhausted = [one for one in shortages if one.is_exhausted]
    if any(one.limit == MEMORY.name for one in exhausted):
        most = max(1, most // count_queues())
    leases = most - len(store.leased)
    # Packed records take far less than `RECORD_BYTES`.
    dead_bytes = min(len(store.dead) * RECORD_BYTES, store.usage.fixed)
    has_many_dead = any(dead_bytes > one.allowance for one in exhausted)
    return Ration(max(0, leases), no_fresh=store.returned >= leases or has_many_dead)
