"""Reserves a node's memory before the client sends much to it.

A node tells how many bytes each client may have in flight without asking, which is enough for small
requests. For the rest, the node grants *credit* (`protocols/session/reservations.py`). Each byte of
credit is used once, so a busy client queues again behind the others.
"""

from __future__ import annotations

from collections.abc import Iterable, Mapping

import msgspec

from ....protocols.session.messages import RESERVATION_S, ReserveRoom
from ..policy import KEEPALIVE_S, LONG_AGO, NEVER, SUSPECT_S
from .outbox import Outbox

CREDIT_S = RESERVATION_S / 2
"""Credit lasts this long after the last request, so that it ends before the node forgets it."""

WANTED_BYTES = 1 << 20
"""A request for room grows up to this size with the calls behind the first."""

RENEW_S = KEEPALIVE_S / 2
"""Shorter than the interval of the client's periodic check, so that each check renews."""


class Demand(msgspec.Struct):
    """The bytes that a client has in flight to one node, and those that wait for credit."""

    unreserved: int = 0
    reserved: int = 0
    wanted: int = 0

    def add_wanted(self, sizes: Iterable[int]) -> None:
        """Count the first of some waiting calls."""
        for size in sizes:
            if self.wanted and self.wanted + size > WANTED_BYTES:
                return
            self.wanted += size


class _Reservation(msgspec.Struct):
    request: ReserveRoom
    sequence: int = 0
    sent_at: float = LONG_AGO
    unanswered_since: float = NEVER
    granted: int = 0
    credit: int = 0


class Reservations:
    """The client's reservations, by endpoint. `least_bytes` stands for a limit not yet told."""

    def __init__(self, outbox: Outbox, least_bytes: int) -> None:
        self.open: dict[str, _Reservation] = {}
        self.slow: dict[str, bool] = {}
        """By endpoint, whether the last call with credit took long."""
        self._outbox = outbox
        self._least_bytes = least_bytes

    def unreserved_bytes(self, endpoint: str | None) -> float:
        """What may be in flight to a node without credit."""
        return self._outbox.nodes.unreserved_bytes.get(endpoint, self._least_bytes) or NEVER

    def take_credit(self, endpoint: str | None, size: int, now: float) -> bool:
        """Use credit for a call of `size` bytes. False if there is too little."""
        reservation = self.open.get(endpoint) if endpoint else None
        if reservation is None or size > reservation.credit:
            return False
        if now >= reservation.sent_at + CREDIT_S:
            return False
        reservation.credit -= size
        return True

    def update(self, demands: Mapping[str | None, Demand], now: float) -> None:
        """Ask for what is wanted, renew what is in flight, and give back the rest."""
        for endpoint in dict.fromkeys([*self.open, *demands]):
            if endpoint is None:
                continue
            demand = demands.get(endpoint) or Demand()
            limit = self._outbox.nodes.unreserved_bytes.get(endpoint)
            if limit:
                self._update(endpoint, demand, now)
                continue
            self.open.pop(endpoint, None)
            if limit is None and demand.wanted:
                self._outbox.links.watch(endpoint, now)  # The response tells its limit.

    def _update(self, endpoint: str, demand: Demand, now: float) -> None:
        reservation = self.open.get(endpoint)
        if reservation is None:
            if demand.wanted or demand.reserved:
                self._replace(endpoint, demand, now)
        elif not (demand.wanted or demand.reserved):
            self._end(endpoint, reservation, now)
        elif _is_outdated(reservation, demand, now):
            self._replace(endpoint, demand, now)
        elif now >= reservation.sent_at + RENEW_S:
            self._send(endpoint, reservation, now)

    def _end(self, endpoint: str, reservation: _Reservation, now: float) -> None:
        """Spare credit shows that nobody waits, so it is kept until it expires."""
        if reservation.granted <= reservation.request.wanted:
            self._replace(endpoint, Demand(), now)
            del self.open[endpoint]
        elif now >= reservation.sent_at + CREDIT_S:
            del self.open[endpoint]

    def _replace(self, endpoint: str, demand: Demand, now: float) -> None:
        is_slow = self.slow.get(endpoint, False)
        request = ReserveRoom(self._outbox.new_sequence(), demand.reserved, demand.wanted, is_slow)
        before = self.open.get(endpoint)
        reservation = self.open[endpoint] = _Reservation(request)
        if before is not None:
            reservation.unanswered_since = before.unanswered_since
        self._send(endpoint, reservation, now)

    def _send(self, endpoint: str, reservation: _Reservation, now: float) -> None:
        reservation.sent_at = now
        reservation.unanswered_since = min(reservation.unanswered_since, now)
        reservation.sequence = self._outbox.new_sequence()
        self._outbox.query_node(endpoint, "session", [reservation.sequence], [reservation.request])

    def on_response(self, endpoint: str, number: int, granted: int) -> bool:
        """Handle a `RoomReserved` or a `RoomNotification`. Return whether calls waited for it."""
        reservation = self.open.get(endpoint)
        if reservation is None:
            return False
        reservation.unanswered_since = NEVER
        if number == reservation.request.number and not reservation.granted:
            reservation.granted = reservation.credit = granted
        return reservation.request.wanted > 0

    def on_failure(self, endpoint: str, sequence: int) -> None:
        """A node that refuses a reservation refuses the user. The calls must get that error."""
        reservation = self.open.get(endpoint)
        if reservation is not None and reservation.sequence == sequence:
            self.on_response(endpoint, reservation.request.number, reservation.request.wanted)

    def is_overdue(self, endpoint: str, now: float) -> bool:
        """Whether a node is late with its response to a request for room."""
        reservation = self.open.get(endpoint)
        return reservation is not None and reservation.unanswered_since <= now - SUSPECT_S


def _is_outdated(reservation: _Reservation, demand: Demand, now: float) -> bool:
    """Whether the last request no longer says what the client needs."""
    request = reservation.request
    is_waiting = request.wanted > 0 and not reservation.granted
    if is_waiting:
        # Room that is kept while its client waits for more could block all clients.
        return demand.reserved < request.in_flight and (
            not demand.reserved or now >= reservation.sent_at + RENEW_S
        )
    has_shrunk = demand.reserved < request.in_flight + reservation.granted
    return demand.wanted > 0 or (has_shrunk and now >= reservation.sent_at + RENEW_S)
