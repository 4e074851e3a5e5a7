"""Batches each turn's settlements (ack, nack, release, reject, extend) per queue.

A retry has an operation of its own.
Each caller gets the outcome of its own message. A settlement that fails for want of a cluster
continues as an automatic one, and the message can then be settled in no other way.
"""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from functools import partial
from itertools import chain
from typing import Any

from ....protocols.errors import Code
from ....protocols.plugin import Failure
from ....protocols.queue.messages import BEGIN, DONE, EXTEND, Retry, Settle, Settled, Settlement
from ...errors import Busy, Indeterminate, Unavailable, unexpected
from ..policy import LONG_AGO
from ..records import Call
from .automatic import BATCH_ROWS, AutomaticSettlements, Batch, is_transient
from .records import Lease, QueueState, SettleRequest, is_missing
from .registry import QueueRegistry

SETTLING_MAX = 65_536
"""Pending settlements beyond this number raise `Busy`."""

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
    return Settle(request.key or "", (*(row for _, row in _starts_of(request)), *request.rows))


def _starts_of(request: SettleRequest) -> Batch:
    """A settlement on another connection can overtake the report of its start, so it repeats it."""
    return [
        (lease.receipt, Settlement(lease.receipt.id, lease.receipt.token, BEGIN))
        for lease in request.leases
        if lease is not None and not lease.delivery.begun
    ]


def _busy() -> Busy:
    return Busy(f"{SETTLING_MAX} messages are being settled by this client; wait for some of them")


def _rows_of(requests: list[SettleRequest]) -> list[Settlement]:
    return list(chain.from_iterable([request.rows for request in requests]))


def _operations_of(requests: list[SettleRequest]) -> Iterator[list[SettleRequest]]:
    """Divide requests into lists of at most `BATCH_ROWS` rows."""
    start = total = 0
    for position, request in enumerate(requests):
        if total + len(request.rows) > BATCH_ROWS:
            yield requests[start:position]
            start, total = position, 0
        total += len(request.rows)
    yield requests[start:]


class Settlements:
    """The client's pending settlements."""

    def __init__(self, registry: QueueRegistry, automatic: AutomaticSettlements) -> None:
        self._registry = registry
        self._pending: dict[str, QueueState] = {}
        self._retries: list[SettleRequest] = []
        self._automatic = automatic
        self._count = 0

    def submit(self, request: SettleRequest) -> None:
        """Accept a caller's settlements. The outcome of those beyond the limit is `Busy`."""
        queue, first = request.queue, request.leases[0]
        if first is not None and first.queue.client != queue.client:
            self._registry.finish(request, INHERITED)
            return
        room = max(0, SETTLING_MAX - self._count)
        if len(request.rows) > room:
            request.refused = self._failures(request, _busy(), room)
            del request.rows[room:], request.leases[room:]
        if not room:
            self._finish(request, [])
            return
        self._count += len(request.rows)
        if request.retry is not None:
            self._retries.append(request)
            return
        queue.settlements.append(request)
        self._pending[queue.name] = queue

    def join(self, lease: Lease, row: Settlement) -> SettleRequest | None:
        """Add a settlement to the queue's last unsent request, if that is shared and has room."""
        queue = lease.queue
        if self._pending.get(queue.name) is not queue or self._count >= SETTLING_MAX:
            return None
        request = queue.settlements[-1]
        if not request.is_shared or len(request.rows) >= BATCH_ROWS:
            return None
        self._count += 1
        request.rows.append(row)
        request.leases.append(lease)
        return request

    def submit_alone(self, request: SettleRequest, now: float) -> None:
        self._count += len(request.rows)
        self._send(request.queue, _starts_of(request), [request], now)

    def flush(self, now: float) -> None:
        while self._retries:
            request = self._retries.pop(0)
            self._automatic.send_ahead(request.queue, [request.rows[0].token], now)
            self._send(request.queue, [], [request], now)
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

    def _send(
        self, queue: QueueState, automatic: Batch, requests: list[SettleRequest], now: float
    ) -> None:
        queue.automatic_in_flight += bool(automatic)
        rows = _rows_of(requests)
        done = partial(self._on_response, automatic, requests, len(rows))
        settle = Settle(queue.name, (*[row for _, row in automatic], *rows))
        self._registry.send(queue, requests[0].retry or settle, done, now)

    def _on_response(
        self, automatic: Batch, requests: list[SettleRequest], count: int, call: Call
    ) -> None:
        self._count -= count
        result: Any = call.result
        if automatic:
            self._automatic.on_result(requests[0].queue, automatic, call)
        if type(result) is not Settled:
            cause = STALE if is_missing(result) else result
            for request in requests:
                self._finish(request, self._failures(request, cause))
            return
        end = len(automatic)
        for request in requests:
            start, end = end, end + len(request.rows)
            outcomes = [None if one == DONE else STALE for one in result.outcomes[start:end]]
            row, first = request.rows[0], request.leases[0]
            if first is not None and row.verb == EXTEND and outcomes[0] is None:
                first.receipt.extended_until = call.submitted_at + row.argument_us / 1e6
            else:
                for lease in filter(None, request.leases):
                    lease.receipt.auto_extend = False
            self._finish(request, outcomes)

    def _failures(self, request: SettleRequest, cause: object, start: int = 0) -> list[object]:
        pairs = zip(request.rows[start:], request.leases[start:], strict=True)
        return [self._on_failure(row, lease, cause, request.retry) for row, lease in pairs]

    def _on_failure(
        self, row: Settlement, lease: Lease | None, result: object, retry: Retry | None
    ) -> object:
        """Handle a settlement that was not confirmed, and return the result for its caller."""
        if lease is None:
            return result
        receipt = lease.receipt
        if row.verb == EXTEND:
            receipt.requested_until = LONG_AGO
            return result
        if type(result) is Failure and result.code is Code.FULL:
            return result  # The program may still settle it in another way.
        receipt.auto_extend = False  # the program has finished with the message
        if not is_transient(result):
            return result
        if receipt.retried is None:
            receipt.settled, receipt.retried = True, row.verb
            if retry is None:
                self._automatic.add(receipt, row.verb, row.argument_us, row.reason)
            else:
                self._automatic.add_retry(receipt.queue, retry)
        cause = unexpected(result)
        kind = _RETRYING.get(type(cause), Indeterminate)
        return kind(f"settling the message is still being retried: {cause}")

    def _finish(self, request: SettleRequest, outcomes: Sequence[object]) -> None:
        if request.future is not None:
            outcomes = [*outcomes, *request.refused]
            are_alike = outcomes.count(outcomes[0]) == len(outcomes)
            self._registry.finish(request, outcomes[0] if are_alike else outcomes)
