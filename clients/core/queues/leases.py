"""Extends message leases: while the program works (`auto_extend`), and at a late handover.

Another client can change a queue's visibility timeout, so it is read before each round of
extensions. The last known value serves only while that read is overdue.
"""

from __future__ import annotations

import heapq
from collections import deque
from typing import Any, TypeAlias

from ....protocols.queue.messages import EXTEND, GetStats, QueueStatsList
from ..policy import LONG_AGO, NEVER
from ..records import Call
from .automatic import AutomaticSettlements
from .records import DEFAULT_SETTINGS, Lease, QueueState, Receipt
from .registry import QueueRegistry

FRESH_FRACTION = 0.9
"""A begun message is extended at handover if less than this fraction of a lease is left."""

FIRST_EXTENSION_S = 0.25
"""A begun report restarts the lease for a time that the client is not told. The first extension
follows within this time."""

STEP = 2_000
"""Leases handled per turn, so that holding many does not stall the client."""

PRUNE_MIN = 64
"""Schedule entries to keep before pruning those of settled messages."""

Renewal: TypeAlias = tuple[Receipt, float]
"""A lease to extend, with the seconds that were left at handover (0 for `auto_extend`)."""


class LeaseExtender:
    """The schedule of upcoming lease extensions."""

    def __init__(self, registry: QueueRegistry, automatic: AutomaticSettlements) -> None:
        self._registry = registry
        self._automatic = automatic
        self._schedule: list[tuple[float, int, Receipt]] = []
        self._added = 0
        self._prune_above = PRUNE_MIN
        self._unread: dict[QueueState, list[Renewal]] = {}
        """Renewals that wait for the next read of their queue's settings."""
        self._reading: dict[QueueState, None] = {}
        self._ready: deque[Renewal] = deque()

    def on_handover(self, lease: Lease, auto_extend: bool, now: float) -> None:
        """Give the program a full lease, and with `auto_extend` keep extending it."""
        receipt, left_s = lease.receipt, lease.expires_at - now
        if lease.delivery.begun:
            full_s = max(_visibility(lease.queue), lease.delivery.left_us / 1e6)
            if left_s < FRESH_FRACTION * full_s:
                self._renew(receipt, left_s)
        if auto_extend:
            self.keep(lease, now)

    def keep(self, lease: Lease, now: float) -> None:
        """Extend a lease until the program settles or drops its message."""
        receipt, left_s = lease.receipt, lease.expires_at - now
        if receipt.requested_until != LONG_AGO:
            left_s = min(left_s, receipt.requested_until - now)
        receipt.auto_extend = True
        wait_s = left_s / 3 if lease.delivery.begun else min(left_s / 3, FIRST_EXTENSION_S)
        self._extend_by(receipt, now + wait_s)

    def on_extend(self, receipt: Receipt, seconds: float, now: float) -> None:
        """Note that the program sets the lease's length itself."""
        receipt.requested_until = now + seconds
        if receipt.auto_extend:
            self._extend_by(receipt, now + seconds / 3)

    def deadline(self) -> float | None:
        if self._ready:
            return LONG_AGO
        return self._schedule[0][0] if self._schedule else None

    def on_deadline(self, now: float) -> None:
        """Renew the leases that are a third of the way through their visibility timeout."""
        for _ in range(STEP):
            if not self._schedule or self._schedule[0][0] > now:
                return
            at, _, receipt = heapq.heappop(self._schedule)
            if receipt.auto_extend and not receipt.is_used():
                receipt.auto_extend, receipt.extend_at = False, NEVER
            if receipt.auto_extend and receipt.extend_at == at:
                self._extend_at(receipt, now + _visibility(receipt.queue) / 3)
                if receipt.renewing:
                    self._extend(receipt, now)
                else:
                    self._renew(receipt, 0.0)

    def flush(self, now: float) -> None:
        if self._unread:
            for queue in [queue for queue in self._unread if queue not in self._reading]:
                self._read_settings(queue, self._unread.pop(queue), now)
        for _ in range(min(STEP, len(self._ready))):
            receipt, left_s = self._ready.popleft()
            receipt.renewing = False
            visibility = _visibility(receipt.queue)
            if receipt.auto_extend:
                self._extend_by(receipt, now + visibility / 3)
                if left_s < FRESH_FRACTION * visibility:
                    self._extend(receipt, now)
            elif 0 < left_s < FRESH_FRACTION * visibility and receipt.requested_until == LONG_AGO:
                self._extend(receipt, now)

    def _renew(self, receipt: Receipt, left_s: float) -> None:
        receipt.renewing = True
        self._unread.setdefault(receipt.queue, []).append((receipt, left_s))

    def _read_settings(self, queue: QueueState, renewals: list[Renewal], now: float) -> None:
        def on_response(call: Call) -> None:
            result: Any = call.result
            if type(result) is QueueStatsList and result.queues:
                queue.settings = result.queues[0].settings
            del self._reading[queue]
            self._ready.extend(renewals)

        self._reading[queue] = None
        self._registry.send(queue, GetStats(queue.name, exact=True), on_response, now, waits=True)

    def _extend(self, receipt: Receipt, now: float) -> None:
        visibility = _visibility(receipt.queue)
        if receipt.is_held and receipt.requested_until < now + visibility:
            self._automatic.add(receipt, EXTEND, round(visibility * 1e6))

    def _extend_by(self, receipt: Receipt, at: float) -> None:
        """Extend at `at`, unless an earlier time is scheduled."""
        if at < receipt.extend_at:
            self._extend_at(receipt, at)

    def _extend_at(self, receipt: Receipt, at: float) -> None:
        receipt.extend_at = at
        self._added += 1
        heapq.heappush(self._schedule, (at, self._added, receipt))
        if len(self._schedule) > self._prune_above:  # constant amortized time
            self._schedule = [
                entry
                for entry in self._schedule
                if entry[2].auto_extend and entry[2].extend_at == entry[0]
            ]
            heapq.heapify(self._schedule)
            self._prune_above = max(PRUNE_MIN, 2 * len(self._schedule))


def _visibility(queue: QueueState) -> float:
    return max(0.01, (queue.settings or DEFAULT_SETTINGS).visibility_us / 1e6)
