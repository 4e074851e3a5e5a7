"""Sends the settlements that no caller waits for, until the cluster has answered each.

They are begun reports, extensions and releases, and callers' settlements that went on in the
background. Repeating one is safe: a token that has ended is stale. At most one is unsent per lease
and verb, and few batches are in flight, so a long outage costs no more than a short one.
"""

from __future__ import annotations

from collections.abc import Iterable
from functools import partial
from itertools import islice
from typing import Any, TypeAlias

from ....protocols.plugin import Failure
from ....protocols.queue.messages import (
    ACK,
    BEGIN,
    DONE,
    EXTEND,
    NACK,
    REJECTED,
    RELEASE,
    Retry,
    Settle,
    Settled,
    Settlement,
)
from ...errors import TRANSIENT_ERRORS
from ..policy import LONG_AGO, NEVER, SETTLEMENT, RetryTimer
from ..records import Call
from .records import Lease, QueueState, Receipt
from .registry import QueueRegistry

BATCH_ROWS = 1_000

BATCHES_IN_FLIGHT = 16
"""Per queue. Further settlements wait for a response, and then share a batch. A begun report
does not wait, because its handler may block the client. The prefetch buffer bounds those."""

VERBS = (BEGIN, EXTEND, ACK, NACK, REJECTED, RELEASE)
"""In the order that they can occur for one lease."""


def is_transient(result: object) -> bool:
    """Return whether a settlement with this result may succeed if it is submitted again."""
    if type(result) is Failure:
        return result.code in SETTLEMENT.codes
    return isinstance(result, TRANSIENT_ERRORS)


Batch: TypeAlias = list[tuple[Receipt, Settlement]]


class AutomaticSettlements:
    """The queues that have unsent automatic settlements."""

    def __init__(self, registry: QueueRegistry) -> None:
        self._registry = registry
        self._ready: dict[QueueState, None] = {}
        self._failed: dict[QueueState, None] = {}
        """These wait for `_retry_timer`."""
        self._retry_timer = RetryTimer()
        self._stale: dict[QueueState, None] = {}
        self._retries: list[tuple[QueueState, Retry]] = []
        """These wait for `_retry_timer` too."""

    def add(self, receipt: Receipt, verb: int, argument_us: int = 0, reason: str = "") -> None:
        row = Settlement(receipt.id, receipt.token, verb, argument_us, reason)
        receipt.queue.automatic[receipt.token, verb] = receipt, row
        self._ready[receipt.queue] = None

    def add_retry(self, queue: QueueState, retry: Retry) -> None:
        self._retries.append((queue, retry))

    def _send_retries(self, now: float) -> None:
        def on_response(queue: QueueState, retry: Retry, call: Call) -> None:
            if is_transient(call.result):
                self.add_retry(queue, retry)

        retries, self._retries = self._retries, []
        for queue, retry in retries:
            self._registry.send(queue, retry, partial(on_response, queue, retry), now, waits=True)

    def begin(self, queue: QueueState, leases: Iterable[Lease]) -> None:
        """Report the start of the messages whose delivery does not count yet."""
        for lease in leases:
            if not lease.delivery.begun:
                receipt = lease.receipt
                row = Settlement(receipt.id, receipt.token, BEGIN)
                queue.automatic[receipt.token, BEGIN] = receipt, row
                queue.has_unsent_begin = True
        if queue.has_unsent_begin:
            self._ready[queue] = None

    def release(self, receipt: Receipt) -> None:
        """Return a message to its queue without counting an attempt."""
        receipt.settled, receipt.auto_extend = True, False
        receipt.queue.releasing[receipt.token] = None
        self.add(receipt, RELEASE)

    def take_stale(self) -> dict[QueueState, None]:
        """Return the queues that have refused to begin a prefetched message since the last call."""
        queues, self._stale = self._stale, {}
        return queues

    def deadline(self) -> float | None:
        if not (self._failed or self._retries):
            return None
        return LONG_AGO if self._retry_timer.at == NEVER else self._retry_timer.at

    def flush(self, now: float) -> None:
        if self._retry_timer.expire(now):
            self._ready.update(self._failed)
            self._failed = {}
            self._send_retries(now)
        if self._ready:
            queues, self._ready = self._ready, {}
            for queue in queues:
                self.send_ready(queue, now)
        if self._failed or self._retries:
            self._retry_timer.start(SETTLEMENT, None, now)

    def send_ready(self, queue: QueueState, now: float) -> None:
        while self.may_send(queue):
            self._send(queue, list(islice(queue.automatic, BATCH_ROWS)), now)
        queue.has_unsent_begin = False

    def may_send(self, queue: QueueState) -> bool:
        room = queue.has_unsent_begin or queue.automatic_in_flight < BATCHES_IN_FLIGHT
        return bool(queue.automatic) and room and queue not in self._failed

    def send_ahead(self, queue: QueueState, tokens: Iterable[int], now: float) -> None:
        """Send these leases' settlements now, so that a caller's own cannot overtake them."""
        if queue.automatic:
            keys = ((token, verb) for token in dict.fromkeys(tokens) for verb in VERBS)
            self._send(queue, [key for key in keys if key in queue.automatic], now)

    def take_all(self, queue: QueueState) -> Batch:
        """Hand over a queue's settlements, to go first in a caller's batch. The caller counts it
        in `automatic_in_flight`, and passes the answered call to `on_result`."""
        batch = list(queue.automatic.values())
        queue.automatic = {}
        return batch

    def close(self, now: float) -> None:
        queues = {**self._ready, **self._failed}
        self._ready, self._failed = {}, {}
        self._retry_timer.reset()
        self._send_retries(now)
        queues.update(dict.fromkeys(self._registry.queues.values()))
        for queue in queues:
            self._send(queue, list(queue.automatic), now)

    def _send(self, queue: QueueState, keys: list[tuple[int, int]], now: float) -> None:
        taken = [queue.automatic.pop(key) for key in keys]
        for start in range(0, len(taken), BATCH_ROWS):
            self._send_batch(queue, taken[start : start + BATCH_ROWS], now)

    def _send_batch(self, queue: QueueState, batch: Batch, now: float) -> None:
        queue.automatic_in_flight += 1
        operation = Settle(queue.name, tuple([row for _, row in batch]))

        def on_response(call: Call) -> None:
            self.on_result(queue, batch, call)

        self._registry.send(queue, operation, on_response, now, waits=True)

    def on_result(self, queue: QueueState, batch: Batch, call: Call) -> None:
        result: Any = call.result
        queue.automatic_in_flight -= 1
        if queue.releasing and not is_transient(result):
            for _, row in batch:
                if row.verb == RELEASE:
                    queue.releasing.pop(row.token, None)
        if type(result) is Settled:
            for (receipt, row), outcome in zip(batch, result.outcomes, strict=False):
                if outcome != DONE:
                    receipt.auto_extend = False
                    if row.verb == BEGIN and not receipt.settled:
                        self._stale[queue] = None
                elif row.verb == ACK:
                    receipt.acked = True
                elif row.verb == BEGIN:
                    receipt.is_begun = True
                elif row.verb == EXTEND:
                    receipt.extended_until = call.submitted_at + row.argument_us / 1e6
        elif is_transient(result):
            again = {
                (row.token, row.verb): (receipt, row)
                for receipt, row in batch
                if row.verb != EXTEND or _wants_extension(receipt)
            }
            queue.automatic = again | queue.automatic
            self._failed[queue] = None
        if queue.automatic:
            self._ready[queue] = None


def _wants_extension(receipt: Receipt) -> bool:
    """A repeated extension must not cut short one that the program has requested since."""
    return receipt.is_held and receipt.requested_until == LONG_AGO
