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
from .records import Errands, Held, Known, Settling, is_missing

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
        self._settling: dict[str, Known] = {}
        self._saying: dict[str, Known] = {}
        self._count = 0
        self._extending: list[tuple[float, int, Held]] = []
        self._extended = 0

    def submit(self, settling: Settling) -> None:
        """Take on a caller's settlement. Raises `Busy`."""
        if self._count >= SETTLING_MAX:
            _let_run_out(settling)
            raise Busy("too many messages are being settled by this client; wait for some of them")
        self._count += 1
        known = settling.known
        known.settling.append(settling)
        self._settling[known.name] = known

    def say(self, held: Held, verb: int, argument_us: int = 0) -> None:
        """Say something of a message on the core's own account."""
        known = held.known
        known.saying.append((held, verb, argument_us))
        self._saying[known.name] = known

    def flush(self, now: float) -> None:
        """What was gathered leaves."""
        if self._saying:
            these, self._saying = self._saying, {}
            for known in these.values():
                saying, known.saying = known.saying, []
                for start in range(0, len(saying), BATCH_ROWS):
                    self._say(known, saying[start : start + BATCH_ROWS], now)
        if self._settling:
            those, self._settling = self._settling, {}
            for known in those.values():
                settling, known.settling = known.settling, []
                for start in range(0, len(settling), BATCH_ROWS):
                    self._settle(known, settling[start : start + BATCH_ROWS], now)

    def _say(self, known: Known, batch: list[tuple[Held, int, int]], now: float) -> None:
        rows = [
            Settlement(held.delivery.id, held.delivery.token, verb, argument_us)
            for held, verb, argument_us in batch
        ]
        operation = Settle(known.name, tuple(rows))
        self._errands.ask(known, operation, lambda call: self._said(batch, call), now)

    @staticmethod
    def _said(batch: list[tuple[Held, int, int]], call: Call) -> None:
        result: Any = call.result
        if type(result) is Settled:
            for (held, _, _), outcome in zip(batch, result.outcomes, strict=False):
                if outcome != DONE:
                    held.extends = False

    def _settle(self, known: Known, batch: list[Settling], now: float) -> None:
        operation = Settle(known.name, tuple([settling.row for settling in batch]))
        self._errands.ask(known, operation, lambda call: self._answered(batch, call), now)

    def _answered(self, batch: list[Settling], call: Call) -> None:
        self._count -= len(batch)
        result: Any = call.result
        finish = self._errands.finish
        if type(result) is Settled:
            for settling, outcome in zip(batch, result.outcomes, strict=False):
                if outcome != DONE and settling.held is not None:
                    settling.held.extends = False
                if settling.future is not None:
                    finish(settling, None if outcome == DONE else STALE)
        else:
            for settling in batch:
                _let_run_out(settling)
                if settling.future is not None:
                    finish(settling, STALE if is_missing(result) else result)

    # --- leases kept up -------------------------------------------------------------------------

    def extend(self, held: Held, now: float) -> None:
        """Keep up the lease of a message until `held.extends` is false."""
        held.extends = True
        if len(self._extending) >= EXTENDING_MAX:
            self._extending = [entry for entry in self._extending if entry[2].extends]
            heapq.heapify(self._extending)
        # The settings we know may be old: the lease itself tells how long it lasts.
        first_s = min(self._visibility(held), held.delivery.left_us / 1e6)
        self._extend_at(held, now + first_s / 3)

    def deadline(self) -> float | None:
        """When a lease is extended next."""
        extending = self._extending
        while extending and not extending[0][2].extends:
            heapq.heappop(extending)
        return extending[0][0] if extending else None

    def on_deadline(self, now: float) -> None:
        """Extend what is a third through its time."""
        while (at := self.deadline()) is not None and at <= now:
            held = heapq.heappop(self._extending)[2]
            visibility = self._visibility(held)
            if held.until - now < visibility:  # the program itself may have extended it further
                self.say(held, EXTEND, round(visibility * 1e6))
                held.until = now + visibility
            self._extend_at(held, now + visibility / 3)

    def _extend_at(self, held: Held, at: float) -> None:
        self._extended += 1
        heapq.heappush(self._extending, (at, self._extended, held))

    @staticmethod
    def _visibility(held: Held) -> float:
        settings = held.known.settings
        visibility_us = held.delivery.left_us if settings is None else settings.visibility_us
        return max(0.01, visibility_us / 1e6)


def _let_run_out(settling: Settling) -> None:
    """The program is done with a message, and could not say so: it is not kept for it any more."""
    if settling.held is not None and settling.row.verb != EXTEND:
        settling.held.extends = False
