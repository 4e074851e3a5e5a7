"""Batches each turn's settlements (ack, nack, release, reject, extend) per queue.

Each caller gets the outcome of its own message. A persistent settlement that fails for want of a
cluster continues as an automatic one.
"""

from __future__ import annotations

from functools import partial
from typing import Any

from ....protocols.errors import Code
from ....protocols.plugin import Failure
from ....protocols.queue.messages import BEGIN, DONE, EXTEND, Settle, Settled, Settlement
from ...errors import Busy, Indeterminate, Unavailable, unexpected
from ..policy import LONG_AGO
from ..records import Call
from .automatic import BATCH_ROWS, AutomaticSettlements, Batch, is_transient
from .records import QueueState, SettleRequest, is_missing
from .registry import QueueRegistry

SETTLING_MAX = 65_536
"""Pending settlements beyond this number raise `Busy`."""

STALE = Failure(
    Code.STALE_LEASE,
    "the message was delivered again or removed, so this lease no longer counts. If the work "
    "takes longer than the visibility timeout, call extend() or consume with auto_extend",
)
INHERITED = Failure(
    Code.STALE_LEASE,
    "the message was received before a fork or a close of the client, or from a cluster that has "
    "since been replaced; it cannot be settled here",
)


class RetryingUnavailable(Indeterminate, Unavailable):
    """A settlement goes on in the background. Programs may catch this by its cause too."""


class RetryingBusy(Indeterminate, Busy):
    """Like `RetryingUnavailable`, after a limit was reached."""


_RETRYING: dict[type, type[Indeterminate]] = {Unavailable: RetryingUnavailable, Busy: RetryingBusy}


def operation_alone(request: SettleRequest) -> Settle:
    """Return what `submit_alone` sends."""
    return Settle(request.key or "", (*(row for _, row in _start_of(request)), request.row))


def _start_of(request: SettleRequest) -> Batch:
    """A settlement on another connection can overtake the report of its start, so it repeats it."""
    lease = request.lease
    if lease is None or lease.delivery.begun:
        return []
    return [(lease.receipt, Settlement(request.row.id, request.row.token, BEGIN))]


class Settlements:
    """The client's pending settlements."""

    def __init__(self, registry: QueueRegistry, automatic: AutomaticSettlements) -> None:
        self._registry = registry
        self._pending: dict[str, QueueState] = {}
        self._automatic = automatic
        self._count = 0

    def submit(self, request: SettleRequest) -> None:
        """Accept a caller's settlement. Raises `Busy`."""
        if request.lease is not None and request.lease.queue.client != request.queue.client:
            self._registry.finish(request, INHERITED)
            return
        if self._count >= SETTLING_MAX:
            busy = Busy(
                f"{SETTLING_MAX} messages are being settled by this client; wait for some of them"
            )
            result = self._on_failure(request, busy)
            if result is busy:
                raise busy
            self._finish(request, result)
            return
        self._count += 1
        queue = request.queue
        queue.settlements.append(request)
        self._pending[queue.name] = queue

    def submit_alone(self, request: SettleRequest, now: float) -> None:
        self._count += 1
        self._send(request.queue, _start_of(request), [request], now)

    def flush(self, now: float) -> None:
        if self._pending:
            queues, self._pending = self._pending, {}
            for queue in queues.values():
                requests, queue.settlements = queue.settlements, []
                fits = len(queue.automatic) + len(requests) <= BATCH_ROWS
                if fits and self._automatic.may_send(queue):
                    # An ack and the start of the next message share an operation.
                    self._send(queue, self._automatic.take_all(queue), requests, now)
                    continue
                self._automatic.send_ahead(queue, (one.row.token for one in requests), now)
                for start in range(0, len(requests), BATCH_ROWS):
                    self._send(queue, [], requests[start : start + BATCH_ROWS], now)

    def _send(
        self, queue: QueueState, automatic: Batch, batch: list[SettleRequest], now: float
    ) -> None:
        queue.automatic_in_flight += bool(automatic)
        rows = [row for _, row in automatic] + [request.row for request in batch]
        done = partial(self._on_response, automatic, batch)
        self._registry.send(queue, Settle(queue.name, tuple(rows)), done, now)

    def _on_response(self, automatic: Batch, batch: list[SettleRequest], call: Call) -> None:
        self._count -= len(batch)
        result: Any = call.result
        if automatic:
            self._automatic.on_result(batch[0].queue, automatic, result)
        if type(result) is Settled:
            for request, outcome in zip(batch, result.outcomes[len(automatic) :], strict=False):
                if request.lease is not None and (outcome != DONE or request.row.verb != EXTEND):
                    request.lease.receipt.auto_extend = False
                self._finish(request, None if outcome == DONE else STALE)
        else:
            for request in batch:
                failure = STALE if is_missing(result) else result
                self._finish(request, self._on_failure(request, failure))

    def _on_failure(self, request: SettleRequest, result: object) -> object:
        """Handle a settlement that was not confirmed, and return the result for its caller."""
        if request.lease is None:
            return result
        receipt, row = request.lease.receipt, request.row
        if row.verb == EXTEND:
            receipt.requested_until = LONG_AGO
            return result
        receipt.auto_extend = False  # the program has finished with the message
        if not (request.persistent and is_transient(result)):
            return result
        self._automatic.add(receipt, row.verb, row.argument_us, row.reason)
        cause = unexpected(result)
        kind = _RETRYING.get(type(cause), Indeterminate)
        return kind(f"settling the message is still being retried: {cause}")

    def _finish(self, request: SettleRequest, result: object) -> None:
        if request.future is not None:
            self._registry.finish(request, result)
