"""Extends message leases automatically while a consumer works on them (`auto_extend`)."""

from __future__ import annotations

import heapq

from ....protocols.queue.messages import EXTEND
from .records import Lease
from .settlements import Settlements

EXTENDING_MAX = 65_536
"""Settled leases are pruned from the schedule when it reaches this size."""


class LeaseExtender:
    """The schedule of upcoming lease extensions."""

    def __init__(self, settlements: Settlements) -> None:
        self._settlements = settlements
        self._extending: list[tuple[float, int, Lease]] = []
        self._extended = 0

    def add(self, lease: Lease, now: float) -> None:
        """Keep extending a lease until `lease.auto_extend` is cleared."""
        lease.auto_extend = True
        if len(self._extending) >= EXTENDING_MAX:
            self._extending = [entry for entry in self._extending if entry[2].auto_extend]
            heapq.heapify(self._extending)
        # The cached settings may be stale, so also consider the lease's own duration.
        first_s = min(self._visibility(lease), lease.delivery.left_us / 1e6)
        self._extend_at(lease, now + first_s / 3)

    def deadline(self) -> float | None:
        extending = self._extending
        while extending and not extending[0][2].auto_extend:
            heapq.heappop(extending)
        return extending[0][0] if extending else None

    def on_deadline(self, now: float) -> None:
        """Extend the leases that are a third of the way through their visibility timeout."""
        while (at := self.deadline()) is not None and at <= now:
            lease = heapq.heappop(self._extending)[2]
            visibility = self._visibility(lease)
            if lease.expires_at - now < visibility:  # the program may have extended it further
                self._settlements.automatic(lease, EXTEND, round(visibility * 1e6))
                lease.expires_at = now + visibility
            self._extend_at(lease, now + visibility / 3)

    def _extend_at(self, lease: Lease, at: float) -> None:
        self._extended += 1
        heapq.heappush(self._extending, (at, self._extended, lease))

    @staticmethod
    def _visibility(lease: Lease) -> float:
        settings = lease.queue.settings
        visibility_us = lease.delivery.left_us if settings is None else settings.visibility_us
        return max(0.01, visibility_us / 1e6)
