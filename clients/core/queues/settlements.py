"""Batches each turn's settlements (ack, nack, release, reject, extend) per queue.

Each caller gets the outcome of its own message. A persistent settlement that fails for want of a
cluster continues as an automatic one.
"""

from __future__ import annotations

from collections.abc import Iterator
from functools import partial
from itertools import islice
from typing import Any, TypeAlias

from ....protocols.errors import Code
from ....protocols.plugin import Failure
from ....protocols.queue.messages import BEGIN, DONE, EXTEND, Settle, Settled, Settlement
from ...errors import Busy, Indeterminate, Unavailable, unexpected
from ..policy import LONG_AGO
from ..records import Call
from .automatic import BATCH_ROWS, AutomaticSettlements, Batch, is_transient
from .records import Lease, QueueState, SettleBatch, SettleRequest, is_missing
from .registry import QueueRegistry

SETTLING_MAX = 65_536
"""Pending settlements beyond this number raise `Busy`."""

Requests: TypeAlias = list[SettleRequest | SettleBatch]

STALE = Failure(
    Code.STALE_LEASE,
    "the message was delivered again or removed, so this lease no longer counts. If the work "
    "takes longer than the visibility timeout, do it inside `with message`, or call extend()",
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


def _busy() -> Busy:
    return Busy(f"{SETTLING_MAX} messages are being settled by this client; wait for some of them")


def _rows_of(requests: Requests) -> list[Settlement]:
    rows: list[Settlement] = []
    for request in requests:
        if isinstance(request, SettleRequest):
            rows.append(request.row)
        else:
            rows += request.rows
    return rows


def _operations_of(requests: Requests) -> Iterator[Requests]:
    """Divide requests into lists of at most `BATCH_ROWS` rows."""
    start = total = 0
    for position, request in enumerate(requests):
        count = 1 if isinstance(request, SettleRequest) else len(request.rows)
        if total + count > BATCH_ROWS:
            yield requests[start:position]
            start, total = position, 0
        total += count
    yield requests[start:]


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
            busy = _busy()
            result = self._on_failure(request.row, request.lease, request.persistent, busy)
            if result is busy:
                raise busy
            self._finish(request, result)
            return
        self._count += 1
        queue = request.queue
        queue.settlements.append(request)
        self._pending[queue.name] = queue

    def submit_batch(self, batch: SettleBatch) -> None:
        queue = batch.queue
        if batch.leases[0].queue.client != queue.client:
            self._finish(batch, [INHERITED] * len(batch.rows))
            return
        room = max(0, SETTLING_MAX - self._count)
        if len(batch.rows) > room:
            batch.refused = self._failures(batch, _busy(), room)
            del batch.rows[room:], batch.leases[room:]
        if not room:
            self._finish(batch, batch.refused)
            return
        self._count += len(batch.rows)
        queue.settlements.append(batch)
        self._pending[queue.name] = queue

    def join(self, lease: Lease, row: Settlement) -> SettleBatch | None:
        """Add a settlement to the queue's last unsent request, if that is a batch with room."""
        queue = lease.queue
        if self._pending.get(queue.name) is not queue or self._count >= SETTLING_MAX:
            return None
        batch = queue.settlements[-1]
        if type(batch) is not SettleBatch or not batch.is_shared or len(batch.rows) >= BATCH_ROWS:
            return None
        self._count += 1
        batch.rows.append(row)
        batch.leases.append(lease)
        return batch

    def submit_alone(self, request: SettleRequest, now: float) -> None:
        self._count += 1
        self._send(request.queue, _start_of(request), [request], now)

    def flush(self, now: float) -> None:
        if self._pending:
            queues, self._pending = self._pending, {}
            for queue in queues.values():
                requests, queue.settlements = queue.settlements, []
                rows = _rows_of(requests)
                fits = len(queue.automatic) + len(rows) <= BATCH_ROWS
                if fits and self._automatic.may_send(queue):
                    # An ack and the start of the next message share an operation.
                    self._send(queue, self._automatic.take_all(queue), requests, now)
                    continue
                self._automatic.send_ready(queue, now)
                self._automatic.send_ahead(queue, (row.token for row in rows), now)
                for some in _operations_of(requests):
                    self._send(queue, [], some, now)

    def _send(self, queue: QueueState, automatic: Batch, requests: Requests, now: float) -> None:
        queue.automatic_in_flight += bool(automatic)
        rows = _rows_of(requests)
        done = partial(self._on_response, automatic, requests, len(rows))
        operation = Settle(queue.name, (*[row for _, row in automatic], *rows))
        self._registry.send(queue, operation, done, now)

    def _on_response(self, automatic: Batch, requests: Requests, count: int, call: Call) -> None:
        self._count -= count
        result: Any = call.result
        if automatic:
            self._automatic.on_result(requests[0].queue, automatic, call)
        if type(result) is not Settled:
            for request in requests:
                self._fail(request, STALE if is_missing(result) else result)
            return
        results = iter(
            [None if one == DONE else STALE for one in result.outcomes[len(automatic) :]]
        )
        for request in requests:
            if isinstance(request, SettleRequest):
                failure = next(results)
                if request.lease is not None and (failure or request.row.verb != EXTEND):
                    request.lease.receipt.auto_extend = False
                elif request.lease is not None:
                    length_s = request.row.argument_us / 1e6
                    request.lease.receipt.extended_until = call.submitted_at + length_s
                self._finish(request, failure)
            else:
                for lease in request.leases:
                    lease.receipt.auto_extend = False
                self._finish(request, [*islice(results, len(request.rows)), *request.refused])

    def _fail(self, request: SettleRequest | SettleBatch, cause: object) -> None:
        if isinstance(request, SettleRequest):
            result = self._on_failure(request.row, request.lease, request.persistent, cause)
        else:
            result = [*self._failures(request, cause), *request.refused]
        self._finish(request, result)

    def _failures(self, batch: SettleBatch, cause: object, start: int = 0) -> list[object]:
        return [
            self._on_failure(row, lease, lease.receipt.persistent, cause)
            for row, lease in zip(batch.rows[start:], batch.leases[start:], strict=True)
        ]

    def _on_failure(
        self, row: Settlement, lease: Lease | None, persistent: bool, result: object
    ) -> object:
        """Handle a settlement that was not confirmed, and return the result for its caller."""
        if lease is None:
            return result
        receipt = lease.receipt
        if row.verb == EXTEND:
            receipt.requested_until = LONG_AGO
            return result
        receipt.auto_extend = False  # the program has finished with the message
        if not (persistent and is_transient(result)):
            return result
        self._automatic.add(receipt, row.verb, row.argument_us, row.reason)
        cause = unexpected(result)
        kind = _RETRYING.get(type(cause), Indeterminate)
        return kind(f"settling the message is still being retried: {cause}")

    def _finish(self, request: Call, result: object) -> None:
        if request.future is not None:
            self._registry.finish(request, result)
