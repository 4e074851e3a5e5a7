"""Makes large operations of third-party plugins wait for room at the leader of group 0.

The built-in operations of that group are small, so they are not measured.
"""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Sequence

from ..records import DONE, SENT, UNSENT, Call
from .outbox import Outbox
from .reservations import Demand, Reservations


class ControlCredit:
    def __init__(self, outbox: Outbox, reservations: Reservations) -> None:
        self.waiting: dict[str, Call] = {}
        """By plugin, the next call if it lacks credit."""
        self._outbox = outbox
        self._reservations = reservations
        self._reserved: list[Call] = []

    def count_admitted(self, calls: Sequence[Call], now: float) -> int:
        """How many of one plugin's first calls may be sent now."""
        for position, call in enumerate(calls):
            if not self._admit(call, now):
                self.waiting[call.plugin] = call
                return position
        return len(calls)

    def add_demand(self, demands: defaultdict[str | None, Demand], now: float) -> None:
        """Give new credit to the waiting calls, and count what they hold and still want."""
        if self._reserved or self.waiting:
            calls = self.waiting.values()
            self.waiting = {call.plugin: call for call in calls if not self._admit(call, now)}
            self._reserved = [call for call in self._reserved if call.state in (UNSENT, SENT)]
            demand = demands[self._outbox.nodes.leader]
            demand.reserved += sum(call.size for call in self._reserved)
            demand.wanted += sum(call.size for call in self.waiting.values())

    def _admit(self, call: Call, now: float) -> bool:
        if call.is_reserved or call.state == DONE:
            return True
        leader = self._outbox.nodes.leader
        call.size = call.size or self._outbox.size_of(call.operation)
        if call.size <= self._reservations.unreserved_bytes(leader):
            return True
        call.is_reserved = self._reservations.take_credit(leader, call.size, now)
        if call.is_reserved:
            self._reserved.append(call)
        return call.is_reserved
