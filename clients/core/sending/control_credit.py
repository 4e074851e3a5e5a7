"""Makes the operations of third-party plugins wait for room at the leader of group 0.

The built-in operations of that group are small, so they are not measured.
"""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Sequence

from ..policy import NEVER
from ..records import SENT, UNSENT, Call
from .outbox import Outbox
from .reservations import Demand, Reservations


class _InFlight:
    """Admitted calls. `bytes` includes those that have ended since the last `prune`."""

    def __init__(self) -> None:
        self.calls: dict[Call, None] = {}
        self.bytes = 0

    def add(self, call: Call) -> None:
        self.calls[call] = None
        self.bytes += call.size

    def prune(self) -> None:
        self.calls = {call: None for call in self.calls if call.state in (UNSENT, SENT)}
        self.bytes = sum([call.size for call in self.calls])


class ControlCredit:
    """Decides which of a client's calls to group 0 fit into the leader's room."""

    def __init__(self, outbox: Outbox, reservations: Reservations) -> None:
        self._outbox = outbox
        self._reservations = reservations
        self._waiting: dict[str, Sequence[Call]] = {}
        """By plugin, the next calls if the first lacks credit."""
        self._reserved, self._unreserved = _InFlight(), _InFlight()

    @property
    def has_demand(self) -> bool:
        return bool(self._waiting or self._reserved.calls)

    def is_leader_silent(self, now: float) -> bool:
        """Whether the leader is late with its response to a request for room."""
        return self._reservations.is_overdue(self._outbox.nodes.leader or "", now)

    def count_admitted(self, calls: Sequence[Call], now: float) -> int:
        """How many of one plugin's first calls may be sent now."""
        for position, call in enumerate(calls):
            if not self._admit(call, now):
                self._waiting[call.plugin] = calls[position:]
                return position
        return len(calls)

    def add_demand(self, demands: defaultdict[str | None, Demand], now: float) -> None:
        """Give new credit to the waiting calls, and count what they hold and still want."""
        if self.has_demand:
            waiting, self._waiting = self._waiting, {}
            for calls in waiting.values():
                self.count_admitted(calls, now)
            self._reserved.prune()
            demand = demands[self._outbox.nodes.leader]
            demand.reserved += self._reserved.bytes
            for calls in self._waiting.values():
                demand.add_wanted(self._size_of(call) for call in calls)

    def _size_of(self, call: Call) -> int:
        call.size = call.size or self._outbox.size_of(call.operation)
        return call.size

    def _admit(self, call: Call, now: float) -> bool:
        if call.state != UNSENT or call in self._reserved.calls or call in self._unreserved.calls:
            return True
        leader, size = self._outbox.nodes.leader, self._size_of(call)
        unreserved, limit = self._unreserved, self._reservations.unreserved_bytes(leader)
        if limit == NEVER:
            return True
        if unreserved.bytes + size > limit:
            unreserved.prune()
        if unreserved.bytes + size <= limit:
            unreserved.add(call)
        elif self._reservations.take_credit(leader, size, now):
            self._reserved.add(call)
        else:
            return False
        return True
