"""Batches each turn's settlements (ack, nack, release, reject, extend) per queue.

Each caller gets the outcome of its own message. The plugin's own settlements are submitted once; if
one fails, the lease expires.
"""

from __future__ import annotations

from typing import Any

from ....protocols.errors import Code
from ....protocols.plugin import Failure
from ....protocols.queue.messages import DONE, EXTEND, RELEASE, Settle, Settled, Settlement
from ...errors import Busy
from ..records import Call
from .records import Lease, QueueState, SettleRequest, is_missing
from .registry import QueueRegistry

BATCH_ROWS = 1_000
SETTLING_MAX = 65_536
"""Pending settlements beyond this number raise `Busy`."""

STALE = Failure(
    Code.STALE_LEASE,
    "the message was delivered again or removed, so this lease no longer counts. If the work "
    "takes longer than the visibility timeout, call extend() or consume with auto_extend",
)
INHERITED = Failure(
    Code.STALE_LEASE,
    "the message was received before fork(), or from a cluster that has since been replaced; "
    "it cannot be settled here",
)


class Settlements:
    """The client's pending settlements."""

    def __init__(self, registry: QueueRegistry) -> None:
        self._registry = registry
        self._pending: dict[str, QueueState] = {}
        self._automatic: dict[str, QueueState] = {}
        self._count = 0

    def submit(self, request: SettleRequest) -> None:
        """Accept a caller's settlement. Raises `Busy`."""
        if request.lease is not None and request.lease.queue.client != request.queue.client:
            self._registry.finish(request, INHERITED)
            return
        if self._count >= SETTLING_MAX:
            _stop_extending(request)
            raise Busy(
                f"{SETTLING_MAX} messages are being settled by this client; wait for some of them"
            )
        self._count += 1
        queue = request.queue
        queue.settlements.append(request)
        self._pending[queue.name] = queue

    def submit_alone(self, request: SettleRequest, now: float) -> None:
        self._count += 1
        self._send(request.queue, [request], now)

    def automatic(self, lease: Lease, verb: int, argument_us: int = 0) -> None:
        """Queue a begin, release or extend that no caller waits for."""
        queue = lease.queue
        queue.automatic.append((lease, verb, argument_us))
        self._automatic[queue.name] = queue

    def release(self, lease: Lease) -> None:
        """Return a message to its queue without counting an attempt."""
        self.automatic(lease, RELEASE)

    def flush(self, now: float) -> None:
        if self._automatic:
            queues, self._automatic = self._automatic, {}
            for queue in queues.values():
                automatic, queue.automatic = queue.automatic, []
                for start in range(0, len(automatic), BATCH_ROWS):
                    self._send_automatic(queue, automatic[start : start + BATCH_ROWS], now)
        if self._pending:
            queues, self._pending = self._pending, {}
            for queue in queues.values():
                requests, queue.settlements = queue.settlements, []
                for start in range(0, len(requests), BATCH_ROWS):
                    self._send(queue, requests[start : start + BATCH_ROWS], now)

    def _send_automatic(
        self, queue: QueueState, batch: list[tuple[Lease, int, int]], now: float
    ) -> None:
        rows = [
            Settlement(lease.delivery.id, lease.delivery.token, verb, argument_us)
            for lease, verb, argument_us in batch
        ]
        operation = Settle(queue.name, tuple(rows))
        self._registry.send(
            queue, operation, lambda call: self._on_automatic_response(batch, call), now
        )

    @staticmethod
    def _on_automatic_response(batch: list[tuple[Lease, int, int]], call: Call) -> None:
        result: Any = call.result
        if type(result) is Settled:
            for (lease, _, _), outcome in zip(batch, result.outcomes, strict=False):
                if outcome != DONE:
                    lease.auto_extend = False

    def _send(self, queue: QueueState, batch: list[SettleRequest], now: float) -> None:
        operation = Settle(queue.name, tuple([request.row for request in batch]))
        self._registry.send(queue, operation, lambda call: self._on_response(batch, call), now)

    def _on_response(self, batch: list[SettleRequest], call: Call) -> None:
        self._count -= len(batch)
        result: Any = call.result
        finish = self._registry.finish
        if type(result) is Settled:
            for request, outcome in zip(batch, result.outcomes, strict=False):
                if outcome != DONE and request.lease is not None:
                    request.lease.auto_extend = False
                if request.future is not None:
                    finish(request, None if outcome == DONE else STALE)
        else:
            for request in batch:
                _stop_extending(request)
                if request.future is not None:
                    finish(request, STALE if is_missing(result) else result)


def _stop_extending(request: SettleRequest) -> None:
    """Stop extending a message that the program has finished with but could not settle."""
    if request.lease is not None and request.row.verb != EXTEND:
        request.lease.auto_extend = False
