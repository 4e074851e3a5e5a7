"""Settling messages: what a turn says of a queue's messages in one operation, and leases kept up.

The law: a caller is told how its own message stands, row by row. What the core says on its own
account (a message begun, given back, extended) is said once: if it is lost, the lease runs out.
"""

from __future__ import annotations

import heapq
from typing import Any

from ....protocols.errors import Code
from ....protocols.plugin import Failure
from ....protocols.queue.messages import DONE, EXTEND, Settle, Settled, Settlement
from ...core.records import Call
from ...errors import Busy
from .records import Errands, Lease, QueueState, SettleRequest, is_missing

BATCH_ROWS = 1_000
SETTLING_MAX = 65_536
"""Settlements under way at once; a caller's are refused beyond that (`Busy`)."""

EXTENDING_MAX = 65_536
STALE = Failure(
    Code.STALE_LEASE,
    "the message was delivered again since, or is gone; whoever has it now settles it. If the work "
    "takes longer than the visibility, extend() it in time, or consume with auto_extend",
)


class Settlements:
    """The settlements of a client."""

    def __init__(self, errands: Errands) -> None:
        self._errands = errands
        self._settling: dict[str, QueueState] = {}
        self._saying: dict[str, QueueState] = {}
        self._count = 0
        self._extending: list[tuple[float, int, Lease]] = []
        self._extended = 0

    def submit(self, settling: SettleRequest) -> None:
        """Take on a caller's settlement. Raises `Busy`."""
        if self._count >= SETTLING_MAX:
            _let_run_out(settling)
            raise Busy("too many messages are being settled by this client; wait for some of them")
        self._count += 1
        queue = settling.queue
        queue.settling.append(settling)
        self._settling[queue.name] = queue

    def say(self, lease: Lease, verb: int, argument_us: int = 0) -> None:
        """Say something of a message on the core's own account."""
        queue = lease.queue
        queue.saying.append((lease, verb, argument_us))
        self._saying[queue.name] = queue

    def flush(self, now: float) -> None:
        """What was gathered leaves."""
        if self._saying:
            these, self._saying = self._saying, {}
            for queue in these.values():
                saying, queue.saying = queue.saying, []
                for start in range(0, len(saying), BATCH_ROWS):
                    self._say(queue, saying[start : start + BATCH_ROWS], now)
        if self._settling:
            those, self._settling = self._settling, {}
            for queue in those.values():
                settling, queue.settling = queue.settling, []
                for start in range(0, len(settling), BATCH_ROWS):
                    self._settle(queue, settling[start : start + BATCH_ROWS], now)

    def _say(self, queue: QueueState, batch: list[tuple[Lease, int, int]], now: float) -> None:
        rows = [
            Settlement(lease.delivery.id, lease.delivery.token, verb, argument_us)
            for lease, verb, argument_us in batch
        ]
        operation = Settle(queue.name, tuple(rows))
        self._errands.ask(queue, operation, lambda call: self._said(batch, call), now)

    @staticmethod
    def _said(batch: list[tuple[Lease, int, int]], call: Call) -> None:
        result: Any = call.result
        if type(result) is Settled:
            for (lease, _, _), outcome in zip(batch, result.outcomes, strict=False):
                if outcome != DONE:
                    lease.auto_extend = False

    def _settle(self, queue: QueueState, batch: list[SettleRequest], now: float) -> None:
        operation = Settle(queue.name, tuple([settling.row for settling in batch]))
        self._errands.ask(queue, operation, lambda call: self._answered(batch, call), now)

    def _answered(self, batch: list[SettleRequest], call: Call) -> None:
        self._count -= len(batch)
        result: Any = call.result
        finish = self._errands.finish
        if type(result) is Settled:
            for settling, outcome in zip(batch, result.outcomes, strict=False):
                if outcome != DONE and settling.lease is not None:
                    settling.lease.auto_extend = False
                if settling.future is not None:
                    finish(settling, None if outcome == DONE else STALE)
        else:
            for settling in batch:
                _let_run_out(settling)
                if settling.future is not None:
                    finish(settling, STALE if is_missing(result) else result)

    # --- leases kept up -------------------------------------------------------------------------

    def extend(self, lease: Lease, now: float) -> None:
        """Keep up the lease of a message until `held.extends` is false."""
        lease.auto_extend = True
        if len(self._extending) >= EXTENDING_MAX:
            self._extending = [entry for entry in self._extending if entry[2].auto_extend]
            heapq.heapify(self._extending)
        # The settings we know may be old: the lease itself tells how long it lasts.
        first_s = min(self._visibility(lease), lease.delivery.left_us / 1e6)
        self._extend_at(lease, now + first_s / 3)

    def deadline(self) -> float | None:
        """When a lease is extended next."""
        extending = self._extending
        while extending and not extending[0][2].auto_extend:
            heapq.heappop(extending)
        return extending[0][0] if extending else None

    def on_deadline(self, now: float) -> None:
        """Extend what is a third through its time."""
        while (at := self.deadline()) is not None and at <= now:
            lease = heapq.heappop(self._extending)[2]
            visibility = self._visibility(lease)
            if (
                lease.expires_at - now < visibility
            ):  # the program itself may have extended it further
                self.say(lease, EXTEND, round(visibility * 1e6))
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


def _let_run_out(settling: SettleRequest) -> None:
    """The program is done with a message, and could not say so: it is not kept for it any more."""
    if settling.lease is not None and settling.row.verb != EXTEND:
        settling.lease.auto_extend = False
