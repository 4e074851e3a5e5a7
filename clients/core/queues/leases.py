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

SKIPPED_MAX_S = 1_800.0
"""How long a message is extended after its loop has moved on, unless a `with` block has it. The
program may keep it only by accident, as in a stored traceback."""

STEP = 2_000
"""Leases handled per turn, so that holding many does not stall the client."""

PRUNE_MIN = 64
"""Scheduled leases to keep before pruning those of settled messages."""

Renewal: TypeAlias = tuple[Receipt, float]
"""A lease to extend, with the seconds that were left at handover (0 for `auto_extend`)."""


class LeaseExtender:
    """The schedule of upcoming lease extensions."""

    def __init__(self, registry: QueueRegistry, automatic: AutomaticSettlements) -> None:
        self._registry = registry
        self._automatic = automatic
        self._schedule: list[tuple[float, int, list[Receipt]]] = []
        """Leases that are handed over together share an entry. Most are settled before its time."""
        self._added = self._scheduled = 0
        self._prune_above = PRUNE_MIN
        self._unread: dict[QueueState, list[Renewal]] = {}
        """Renewals that wait for the next read of their queue's settings."""
        self._reading: dict[QueueState, None] = {}
        self._ready: deque[Renewal] = deque()

    def on_handover(self, leases: list[Lease], now: float) -> None:
        """Give the program full leases. A report of its start restarts one that has not begun."""
        for lease in leases:
            if lease.delivery.begun:
                full_s = max(_visibility(lease.queue), lease.delivery.left_us / 1e6)
                if (left_s := lease.expires_at - now) < FRESH_FRACTION * full_s:
                    self._renew(lease.receipt, left_s)

    def keep(self, leases: list[Lease], now: float) -> None:
        """Extend leases until the program settles or drops their messages."""
        ends_at, are_begun = NEVER, True
        for lease in leases:
            receipt = lease.receipt
            receipt.auto_extend = receipt.is_held
            are_begun = are_begun and lease.delivery.begun
            if lease.expires_at < ends_at:
                ends_at = lease.expires_at
            if LONG_AGO < receipt.requested_until < ends_at:
                ends_at = receipt.requested_until
        at = now + min((ends_at - now) / 3, NEVER if are_begun else FIRST_EXTENSION_S)
        receipts = [lease.receipt for lease in leases]
        self._extend_at([one for one in receipts if one.auto_extend and at < one.extend_at], at)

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
        handled = 0
        while handled < STEP and self._schedule and self._schedule[0][0] <= now:
            at, _, receipts = heapq.heappop(self._schedule)
            handled += len(receipts)
            self._scheduled -= len(receipts)
            for receipt in _still_due(receipts, at):
                self._on_due(receipt, now)

    def _on_due(self, receipt: Receipt, now: float) -> None:
        is_forgotten = now > receipt.skipped_at + SKIPPED_MAX_S and not receipt.in_block
        if is_forgotten and receipt.is_used():
            self._registry.warn(
                f"message {receipt.id} of {receipt.queue.name!r} is still unsettled"
                f" {SKIPPED_MAX_S / 60:g} minutes after its loop went on, so its lease now ends;"
                " settle it, or work on it inside `with message`"
            )
        if is_forgotten or not receipt.is_used():
            receipt.auto_extend, receipt.extend_at = False, NEVER
            return
        self._extend_at([receipt], now + _visibility(receipt.queue) / 3)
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
            self._extend_at([receipt], at)

    def _extend_at(self, receipts: list[Receipt], at: float) -> None:
        if not receipts:
            return
        for receipt in receipts:
            receipt.extend_at = at
        if self._scheduled > self._prune_above:  # constant amortized time
            self._prune()
        self._added += 1
        self._scheduled += len(receipts)
        heapq.heappush(self._schedule, (at, self._added, receipts))

    def _prune(self) -> None:
        entries = [(at, number, _still_due(some, at)) for at, number, some in self._schedule]
        self._schedule = [entry for entry in entries if entry[2]]
        heapq.heapify(self._schedule)
        self._scheduled = sum([len(receipts) for _, _, receipts in self._schedule])
        self._prune_above = max(PRUNE_MIN, 2 * self._scheduled)


def _still_due(receipts: list[Receipt], at: float) -> list[Receipt]:
    """Return those that are neither settled nor scheduled for another time."""
    return [one for one in receipts if one.auto_extend and one.extend_at == at]


def _visibility(queue: QueueState) -> float:
    return max(0.01, (queue.settings or DEFAULT_SETTINGS).visibility_us / 1e6)
