"""Fetches in flight. Concurrent misses of one name share a fetch (single flight).

A fetch sent after a reader arrived may always answer it. An earlier fetch may only if the lease is
valid and no invalidation or own write overtook it. These are the transient states IS_D and IS_DI.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Callable
from itertools import islice
from typing import Any

from ...plugin import FOREVER, Failure
from ..messages import LINEARIZABLE, SAMPLE, Name
from ..timing import LEASE_S
from .eviction import Line

FLIGHTS_MAX = 10_000
WAITERS_MAX = 10_000
"""Readers per fetch; more are refused."""

WINDOW_BYTES = 1 << 20
"""The expected fills in flight from one home, per cache: one cache may wait for its store."""

SLOW_S = LEASE_S / 4
"""A fill that queues for longer halves the values in flight. In a full link they would outlast
their lease, and delay Raft's messages."""

BULK_BYTES = 64 << 10
FILL_BYTES = 2 << 10
"""What a fill counts as, besides its value."""


class Waiter:
    """A waiting reader. `joined` is the first message number sent after it arrived."""

    __slots__ = ("arrived_at", "joined", "requester")

    def __init__(self, requester: Any, joined: int, arrived_at: float) -> None:
        self.requester = requester
        self.joined = joined
        self.arrived_at = arrived_at


class Sample:
    """A hit being verified against the home. An invalidation or own write makes it `void`."""

    __slots__ = ("line", "void")

    def __init__(self, line: Line) -> None:
        self.line = line
        self.void = False


class InFlightFetch:
    """One fetch. `first` is the number of the first message that carried it, 0 while unsent.

    A fill must not be cached if it is older than `floor` or answers a number up to `barrier`.
    `cause` is why the home last could not answer. A `stuck` fetch takes no room in its window.
    """

    __slots__ = (
        "barrier",
        "cause",
        "first",
        "floor",
        "group",
        "mode",
        "name",
        "sent_at",
        "stuck",
        "tries",
        "waiters",
    )

    def __init__(self, name: Name, mode: int, group: int) -> None:
        self.name = name
        self.mode = mode
        self.group = group
        self.waiters: list[Waiter] = []
        self.first = 0
        self.floor = 0
        self.barrier = 0
        self.sent_at = -FOREVER
        self.tries = 0
        self.stuck = False
        self.cause: Failure | None = None

    @property
    def lane(self) -> tuple[int, str]:
        """The group and cache whose window it uses."""
        return self.group, self.name[0]

    def take_completed(self, number: int, good: bool) -> list[Waiter]:
        """Remove the readers that arrived before message `number`, or all if the fill is `good`."""
        waiters = self.waiters
        if good:
            self.waiters = []
            return waiters
        completed = [waiter for waiter in waiters if waiter.joined <= number]
        self.waiters = [waiter for waiter in waiters if waiter.joined > number]
        return completed

    def take_timed_out(self, now: float, timeout_s: float) -> list[Waiter]:
        waiters = self.waiters  # In arrival order.
        self.waiters = [waiter for waiter in waiters if waiter.arrived_at + timeout_s > now]
        return waiters[: len(waiters) - len(self.waiters)]


class FetchTable:
    """All fetches by (name, fetch mode), and those among them that are due to be sent."""

    def __init__(self, group_of: Callable[[Name], int]) -> None:
        self.flights: dict[tuple[Name, int], InFlightFetch] = {}
        self.unsent: dict[tuple[Name, int], InFlightFetch] = {}
        self.parked: dict[int, dict[Name, InFlightFetch]] = {}
        """By group, the fetches that a renewed lease may make unnecessary."""
        self.held: dict[tuple[int, str], dict[tuple[Name, int], InFlightFetch]] = {}
        """By lane, the fetches that wait for room in its window."""
        self._sent: Counter[tuple[int, str]] = Counter()
        self._answered: dict[int, int] = {}
        """By group, the latest message that its home has responded to."""
        self._value_bytes = BULK_BYTES // 4
        """A moving average. It starts high, because the first values may be large."""
        self._window_bytes = WINDOW_BYTES
        """For the values alone, so that distance does not limit small ones."""
        self._halved_at = -FOREVER
        self._group_of = group_of

    def on_fill(self, value_bytes: int) -> None:
        self._value_bytes = (3 * self._value_bytes + value_bytes) // 4

    def adapt_window(self, sent_at: float, now: float, round_trip_s: float = 0.0) -> None:
        if now - sent_at - round_trip_s <= SLOW_S:
            if self._window_bytes < WINDOW_BYTES:
                self._window_bytes += self._value_bytes // 16
        elif sent_at >= self._halved_at:  # Earlier fetches say nothing about the present size.
            self._window_bytes, self._halved_at = max(self._window_bytes // 2, BULK_BYTES), now

    def on_answered(self, group: int, number: int) -> None:
        self._answered[group] = max(number, self._answered.get(group, 0))

    def on_late(self, flight: InFlightFetch) -> None:
        """If the home has got past a late fetch, it is the key that is slow, for example because
        its owner is silent. Other keys then get its room."""
        if not flight.stuck and 0 < flight.first <= self._answered.get(flight.group, 0):
            flight.stuck = True
            self._free_room(flight)

    def _free_room(self, flight: InFlightFetch) -> None:
        self._sent[flight.lane] -= 1
        if not self._sent[flight.lane]:
            del self._sent[flight.lane]

    def is_bulk(self, flight: InFlightFetch) -> bool:
        """Whether so much is in flight that a late response is probably slow, and not lost."""
        return (
            flight.stuck or self._sent[flight.lane] * (FILL_BYTES + self._value_bytes) > BULK_BYTES
        )

    def start(self, name: Name, mode: int) -> InFlightFetch | None:
        """Add a fetch; None if there are too many."""
        if len(self.flights) >= FLIGHTS_MAX:
            return None
        flight = InFlightFetch(name, mode, self._group_of(name))
        self.flights[name, mode] = self.unsent[name, mode] = flight
        return flight

    def park(self, flight: InFlightFetch) -> None:
        del self.unsent[flight.name, flight.mode]
        self.parked.setdefault(flight.group, {})[flight.name] = flight

    def unpark(self, group: int) -> list[InFlightFetch]:
        """Return the group's parked fetches that were not sent or abandoned meanwhile."""
        return [
            flight
            for flight in self.parked.pop(group, {}).values()
            if not flight.first and self.flights.get((flight.name, flight.mode)) is flight
        ]

    def resend(self, flight: InFlightFetch) -> None:
        self.unsent[flight.name, flight.mode] = flight

    def finish(self, flight: InFlightFetch) -> None:
        """Remove a fetch, or start it afresh for the readers it could not answer."""
        key = (flight.name, flight.mode)
        if flight.stuck:
            flight.stuck = False
        elif flight.first:
            self._free_room(flight)
        elif flight.lane in self.held:
            self.held[flight.lane].pop(key, None)
        if flight.waiters:
            flight.first = flight.floor = flight.barrier = flight.tries = 0
            flight.sent_at, flight.cause = -FOREVER, None
            self.unsent[key] = flight
        else:
            del self.flights[key]
            self.unsent.pop(key, None)

    def overtake(self, name: Name, floor: int = 0, barrier: int = 0) -> None:
        """Mark fetches already sent as overtaken by an invalidation or an own write."""
        flight = self.flights.get((name, LINEARIZABLE))
        if flight is not None and flight.first:
            flight.floor = max(flight.floor, floor)
            flight.barrier = barrier or flight.barrier
        sampled = self.flights.get((name, SAMPLE))
        if sampled is not None:
            for waiter in sampled.waiters:
                waiter.requester.void = True

    def take_unsent(self, groups: dict[int, list[InFlightFetch]]) -> None:
        """Move unsent fetches into `groups`, as far as their group is known and has room."""
        unsent, self.unsent = self.unsent, {}
        for key, flight in unsent.items():
            flight.group = flight.group or self._group_of(flight.name)
            if flight.first:
                groups.setdefault(flight.group, []).append(flight)
            elif flight.group:
                self.held.setdefault(flight.lane, {})[key] = flight
            else:
                self.unsent[key] = flight
        window = max(2, WINDOW_BYTES // (FILL_BYTES + self._value_bytes))
        if self._window_bytes < WINDOW_BYTES:
            window = min(window, 1 + self._window_bytes // (1 + self._value_bytes))
        for lane, held in list(self.held.items()):
            for key in list(islice(held, max(0, window - self._sent[lane]))):
                groups.setdefault(lane[0], []).append(held.pop(key))
                self._sent[lane] += 1
            if not held:
                del self.held[lane]

    def clear(self) -> None:
        self.flights.clear()
        self.unsent.clear()
        self.parked.clear()
        self.held.clear()
        self._sent.clear()

    def check(self) -> None:
        counted = [one.lane for one in self.flights.values() if one.first and not one.stuck]
        assert self._sent == Counter(counted)
        for (name, mode), flight in self.flights.items():
            assert (flight.name, flight.mode) == (name, mode)
            assert flight.waiters or flight.first, "an unsent fetch has no reader"
