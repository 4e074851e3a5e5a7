"""Hands out a node's room for large requests, so that those wait at their senders.

libzmq reads whatever arrives, and its limits count the messages of each connection. Even a limit of
one would let every client put its largest request into the node's memory. So a client reserves room
first (`clients/core/sending/reservations.py`), and keeps it until it has the responses.

Clients get room in the order in which they began to wait. None of this is replicated.
"""

from __future__ import annotations

from collections import OrderedDict
from collections.abc import Iterator

import msgspec

from ..plugin import FOREVER, ClientId
from .messages import RESERVATION_S, ReserveRoom, RoomNotification

SPARE_DIVISOR = 4
"""A client that waits for nobody gets this part of what is free in the first half of the room. That
saves it the next round trips, and leaves the second half to exact reservations."""


class _Reservation(msgspec.Struct):
    request: ReserveRoom
    expires_at: float
    granted: int = 0


class Reservations:
    """The reservations at one node. The server sets `room_bytes` and `unreserved_bytes`."""

    def __init__(self) -> None:
        self.room_bytes = 0
        self.unreserved_bytes = 0
        """What each client may have in flight without a reservation. 0 means any amount."""
        self.reserved_bytes = 0
        self._reservations: OrderedDict[ClientId, _Reservation] = OrderedDict()
        """Ordered by expiry."""
        self._waiting: OrderedDict[ClientId, None] = OrderedDict()

    def reserve(self, client: ClientId, request: ReserveRoom, now: float) -> int:
        """Replace or renew a client's reservation. Return what it has been granted so far."""
        present = self._reservations.get(client)
        if present is not None and request.number < present.request.number:
            return 0
        if present is None or request.number > present.request.number:
            self._end(client)
            present = self._reservations[client] = _Reservation(request, now)
            self.reserved_bytes += request.in_flight
            if not request.wanted:
                self._waiting.pop(client, None)
            elif not self._waiting and self._fits(request):
                self._grant(present)
            else:
                self._waiting[client] = None
        present.expires_at = now + RESERVATION_S
        self._reservations.move_to_end(client)
        return present.granted

    def advance(self, now: float) -> Iterator[tuple[ClientId, RoomNotification]]:
        """End the expired reservations, and yield the grants for the clients that waited."""
        while now >= self.deadline():
            client = next(iter(self._reservations))
            self._end(client)
            self._waiting.pop(client, None)
        while self._waiting:
            client = next(iter(self._waiting))
            reservation = self._reservations[client]
            if not self._fits(reservation.request):
                return
            del self._waiting[client]
            self._grant(reservation)
            yield client, RoomNotification(reservation.request.number, reservation.granted)

    def deadline(self) -> float:
        """When the next reservation expires."""
        for reservation in self._reservations.values():
            return reservation.expires_at
        return FOREVER

    def _fits(self, request: ReserveRoom) -> bool:
        """Any request fits an idle node."""
        return not self.reserved_bytes or self.reserved_bytes + request.wanted <= self.room_bytes

    def _grant(self, reservation: _Reservation) -> None:
        free = self.room_bytes // 2 - self.reserved_bytes
        spare = 0 if self._waiting else free // SPARE_DIVISOR
        reservation.granted = max(reservation.request.wanted, spare)
        self.reserved_bytes += reservation.granted

    def _end(self, client: ClientId) -> None:
        """Free a reservation's room. Its client keeps its place among those that wait."""
        if (reservation := self._reservations.pop(client, None)) is not None:
            self.reserved_bytes -= reservation.request.in_flight + reservation.granted

    def check(self) -> None:
        held = [one.request.in_flight + one.granted for one in self._reservations.values()]
        assert sum(held) == self.reserved_bytes
        assert not any(self._reservations[client].granted for client in self._waiting)
