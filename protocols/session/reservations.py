"""Hands out a node's credit for large requests, so that those wait at their senders.

libzmq reads whatever arrives, and its limits count the messages of each connection. Even a limit of
one would let every client put its largest request into the node's memory. So a client reserves
credit first (`clients/core/sending/reservations.py`), and keeps it until it has the responses.

A grant is held for the whole upload. So slow clients, modest requests and all others wait in
separate lines, and a line that holds nothing may always take one request. Within a line, clients
get credit in the order in which they began to wait. None of this is replicated.
"""

from __future__ import annotations

from collections import OrderedDict
from collections.abc import Iterator

import msgspec

from ..allowances import Allowances
from ..plugin import FOREVER, ClientId
from .messages import RESERVATION_S, ReserveRoom, RoomNotification

SPARE_DIVISOR = 4
"""A client that waits for nobody gets this part of what is free in the first half of the credit.
That saves it the next round trips, and leaves the second half to exact reservations."""

MODEST_BYTES = 256 << 10

REQUEST_COPIES = 3
"""A write in progress is also a log entry, a WAL batch and frames to followers, though not all at
the same time."""

CLIENTS_PER_SHARE = 256
"""So many clients fit into `unreserved_requests` if all send as much as they may."""


class _Line:
    """Its clients get credit while all reservations take at most the part `share` of it."""

    def __init__(self, share: float) -> None:
        self.share = share
        self.reserved_bytes = 0
        self.waiting: OrderedDict[ClientId, None] = OrderedDict()


class _Reservation(msgspec.Struct):
    """Its bytes count in `line`, which is that of the client's last grant."""

    request: ReserveRoom
    line: _Line
    expires_at: float
    granted: int = 0


class Reservations:
    """The reservations at one node."""

    def __init__(self, allowances: Allowances) -> None:
        self.credit_bytes = 0
        """What all clients together may reserve."""
        self.unreserved_bytes = 0
        """What each client may have in flight without a reservation. 0 means any amount."""
        self.waits = 0
        """How often a client has had to wait for credit."""
        self._reservations: OrderedDict[ClientId, _Reservation] = OrderedDict()
        """Ordered by expiry."""
        self._modest, self._large, self._slow = self._lines = _Line(1), _Line(1), _Line(0.5)
        allowances.requests.follow(self._on_requests_limit)
        allowances.unreserved_requests.follow(self._on_unreserved_limit)

    def _on_requests_limit(self, limit: int) -> None:
        self.credit_bytes = limit // REQUEST_COPIES

    def _on_unreserved_limit(self, limit: int) -> None:
        self.unreserved_bytes = limit // CLIENTS_PER_SHARE

    @property
    def reserved_bytes(self) -> int:
        return sum([line.reserved_bytes for line in self._lines])

    @property
    def has_waiters(self) -> bool:
        return any(line.waiting for line in self._lines)

    def reserve(self, client: ClientId, request: ReserveRoom, now: float) -> int:
        """Replace or renew a client's reservation. Return what it has been granted so far."""
        present = self._reservations.get(client)
        if present is not None and request.number < present.request.number:
            return 0
        if present is None or request.number > present.request.number:
            line = self._line_of(request)
            self._end(client, keeps_place_in=line if request.wanted else None)
            held_in = line if present is None else present.line
            present = self._reservations[client] = _Reservation(request, held_in, now)
            held_in.reserved_bytes += request.in_flight
            if request.wanted and not line.waiting and self._fits(request, line):
                self._grant(present, line)
            elif request.wanted:
                line.waiting[client] = None
                self.waits += 1
        present.expires_at = now + RESERVATION_S
        self._reservations.move_to_end(client)
        return present.granted

    def advance(self, now: float) -> Iterator[tuple[ClientId, RoomNotification]]:
        """End the expired reservations, and yield the grants for the clients that waited."""
        if not self._reservations:
            return
        while now >= self.deadline():
            self._end(next(iter(self._reservations)))
        for line in self._lines:
            while line.waiting:
                client = next(iter(line.waiting))
                reservation = self._reservations[client]
                if not self._fits(reservation.request, line):
                    break
                del line.waiting[client]
                self._grant(reservation, line)
                yield client, RoomNotification(reservation.request.number, reservation.granted)

    def deadline(self) -> float:
        """When the next reservation expires."""
        for reservation in self._reservations.values():
            return reservation.expires_at
        return FOREVER

    def _line_of(self, request: ReserveRoom) -> _Line:
        if request.is_slow:
            return self._slow
        return self._modest if request.wanted <= MODEST_BYTES else self._large

    def _fits(self, request: ReserveRoom, line: _Line) -> bool:
        has_credit = self.reserved_bytes + request.wanted <= self.credit_bytes * line.share
        return has_credit or not (line.reserved_bytes or request.in_flight)

    def _grant(self, reservation: _Reservation, line: _Line) -> None:
        request = reservation.request
        free = self.credit_bytes // 2 - self.reserved_bytes
        spare = 0 if self.has_waiters else free // SPARE_DIVISOR
        reservation.granted = max(request.wanted, spare)
        reservation.line.reserved_bytes -= request.in_flight
        reservation.line = line
        line.reserved_bytes += request.in_flight + reservation.granted

    def _end(self, client: ClientId, keeps_place_in: _Line | None = None) -> None:
        """Free a reservation's credit."""
        if (reservation := self._reservations.pop(client, None)) is not None:
            reservation.line.reserved_bytes -= reservation.request.in_flight + reservation.granted
            line = self._line_of(reservation.request)
            if line is not keeps_place_in:
                line.waiting.pop(client, None)

    def check(self) -> None:
        for line in self._lines:
            held = [one for one in self._reservations.values() if one.line is line]
            assert sum(one.request.in_flight + one.granted for one in held) == line.reserved_bytes
            assert not any(self._reservations[client].granted for client in line.waiting)
