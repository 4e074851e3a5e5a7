"""What a cacher holds: shelves of lines, leases, own writes; and how it lets go.

The law: a line is let go before that is acknowledged, and what an invalidation or an own write has
overtaken on its way is not kept. A lease is prolonged only by the session that gave it; what was
held under another is good no more.
"""

from __future__ import annotations

from collections import OrderedDict
from collections.abc import Callable, Iterable
from typing import Any

from ..plugin import Result
from .eviction import CAPACITY, CAUSES, COHERENCE, FOREVER, SHELVES, Eviction, Lease, Line, Shelf
from .flights import Flight, Writing
from .messages import EXCLUSIVE, LINEAR, SAMPLE, SHARED, Name, Written

LEASE_S = 1.0
BOUNDED_S = 0.25
"""For so long after it was asked for, a line may answer bounded reads."""

TTL_SHARE = 0.97
"""So much of a value's life its lines are used for: clocks differ, and nobody tells of its end."""


class Holding:
    """The part of a `Cacher` that sends nothing."""

    def __init__(
        self, name: str, clock: Callable[[], float], group_of: Callable[[Name], int]
    ) -> None:
        self.name = name
        self.number = 0
        self.answered: list[tuple[Any, Result]] = []
        """(who read, `Entry` or `Failure`): to be emptied by the driver."""
        self.leases: dict[int, Lease] = {}
        self.flights: dict[tuple[Name, int], Flight] = {}
        self.writes: dict[Name, Writing] = {}
        self.counts = dict.fromkeys(
            (*CAUSES, "coalesced", "fills", "invalidations", "acked", "sampled", "stale"), 0
        )
        self._clock = clock
        self._group_of = group_of
        self._shelves: dict[str, Shelf] = {}
        self._hits_before = self._evictions_before = 0
        """On shelves that are gone."""
        self._unleased = Lease(0, 0, 0)
        """Of lines for bounded reads."""
        self._open: dict[tuple[Name, int], Flight] = {}  # to be asked for
        self._acks: dict[int, dict[Name, int]] = {}
        # When what was numbered so was sent; no longer than a lease could count from it.
        self._sent: OrderedDict[int, float] = OrderedDict()

    def shelf(self, cache: str = "", capacity: int = 100, eviction: Eviction = "lru") -> Shelf:
        """The lines of one cache; "": of all that have none of their own. Who asks first says how
        lines are pushed out."""
        found = self._shelves.get(cache)
        if found is None:
            found = self._shelves[cache] = SHELVES[eviction](capacity, self._clock)
        found.capacity = max(found.capacity, capacity)
        return found

    def under_way(self) -> set[str]:
        """The caches of which something is."""
        return {name[0] for name in self.writes} | {name[0] for name, _ in self.flights}

    def unshelve(self, cache: str) -> None:
        """Let go of all lines of a cache, of which nothing is under way, for good."""
        shelf = self._shelves.pop(cache)
        shelf.capacity = 0  # whoever still has it sees that
        for name in list(shelf.lines):
            shelf.drop(name, CAPACITY)
        self._hits_before += shelf.hits
        self._evictions_before += shelf.evictions

    def shelf_of(self, name: Name) -> Shelf:
        found = self._shelves.get(name[0]) or self._shelves.get("")
        return found if found is not None else self.shelf("")

    # Own writes

    def begin_write(self, name: Name, now: float) -> int:
        """The client of this cacher is about to write: its line goes, and nothing that was asked
        for before is kept. The number is put into the operation."""
        shelf = self.shelf_of(name)
        writing = self.writes.get(name)
        if writing is None:
            state = "SM_A" if name in shelf.lines else "IM_A"
            writing = self.writes[name] = Writing(state)
        shelf.drop(name, COHERENCE)
        writing.count += 1
        writing.number = number = self._next(now)
        shelf.writing[name] = writing.count
        self._bar(name, number)
        return number

    def end_write(
        self,
        name: Name,
        number: int,
        group: int,
        result: object,
        value: bytes,
        ttl_us: int,
    ) -> None:
        """The write was answered, or given up (`result` is no `Written`). If the home says so, the
        line is here, exclusively."""
        writing, shelf = self.writes[name], self.shelf_of(name)
        writing.count -= 1
        if writing.count:
            shelf.writing[name] = writing.count
        else:
            del self.writes[name]
            shelf.writing.pop(name, None)  # it may have begun before the cache had this shelf
        if type(result) is not Written or not result.term or number != writing.number:
            return
        lease, sent = self._lease(group, result.term, result.session), self._sent.get(number)
        if lease is None or sent is None or result.version < writing.floor:
            return
        lease.until = max(lease.until, sent + LEASE_S)
        until = sent + ttl_us * TTL_SHARE / 1e6 if ttl_us else FOREVER
        fresh_until = min(until, sent + BOUNDED_S)
        version = result.version
        shelf.put(name, Line(value, version, version, EXCLUSIVE, lease, until, fresh_until))

    def _bar(self, name: Name, number: int) -> None:
        flight = self.flights.get((name, LINEAR))
        if flight is not None and flight.first:
            flight.barrier = number
        sampled = self.flights.get((name, SAMPLE))
        if sampled is not None:
            _void(sampled)

    # Leases

    def _lease(self, group: int, term: int, session: int) -> Lease | None:
        """The lease of a session; None if that is over."""
        lease = self.leases.get(group)
        if lease is None or (lease.term, lease.session) < (term, session):
            asked_at = lease.asked_at if lease is not None else -FOREVER
            lease = self.leases[group] = Lease(group, term, session)
            lease.asked_at = asked_at
        return lease if (lease.term, lease.session) == (term, session) else None

    def _share(self, names: Iterable[Name], lease: Lease) -> None:
        for name in names:
            line = self.shelf_of(name).lines.get(name)
            if line is not None and line.lease is lease:
                line.state = SHARED

    # Letting go

    def _owe(self, group: int, name: Name, floor: int) -> None:
        """To be acknowledged with what is sent next: all before it was heeded."""
        acks = self._acks.setdefault(group, {})
        acks[name] = max(floor, acks.get(name, 0))

    def _invalidate(self, group: int, name: Name, floor: int) -> None:
        self.counts["invalidations"] += 1
        if not name[1]:
            self._wipe(group, name[0], floor)
            return
        shelf = self._shelves.get(name[0]) or self._shelves.get("")
        line = shelf.lines.get(name) if shelf is not None else None
        if shelf is not None and line is not None and line.as_of < floor:
            shelf.drop(name, COHERENCE)
        self._raise_floor(name, floor)

    def _raise_floor(self, name: Name, floor: int) -> None:
        flight = self.flights.get((name, LINEAR))
        if flight is not None and flight.first:
            flight.floor = max(flight.floor, floor)
        sampled = self.flights.get((name, SAMPLE))
        if sampled is not None:
            _void(sampled)
        writing = self.writes.get(name)
        if writing is not None:
            writing.floor = max(writing.floor, floor)

    def _wipe(self, group: int, cache: str, floor: int) -> None:
        """All lines of a cache go that belong to the group."""
        shelf = self._shelves.get(cache) or self._shelves.get("")
        if shelf is not None:
            gone = [
                name
                for name, line in list(shelf.lines.items())  # in one step
                if name[0] == cache and line.as_of < floor and self._group_of(name) == group
            ]
            for name in gone:
                shelf.drop(name, COHERENCE)
        names = [name for name, _ in self.flights] + list(self.writes)
        for name in names:
            if name[0] == cache and self._group_of(name) == group:
                self._raise_floor(name, floor)

    def _next(self, now: float) -> int:
        """The number of what is sent now."""
        self.number = number = self.number + 1
        sent = self._sent
        sent[number] = now
        while sent and sent[next(iter(sent))] < now - LEASE_S:
            sent.popitem(last=False)
        return number

    def groups(self) -> list[int]:
        """Whose homes may count on it: it has a lease there, or something open."""
        now = self._clock()
        held = {group: None for group, lease in self.leases.items() if lease.until > now}
        held.update((flight.group, None) for flight in self.flights.values() if flight.group)
        return sorted(held)

    def drop(self) -> None:
        """Forget all that is held and under way. Numbers go on."""
        self.leases.clear()
        self.flights.clear()
        self._open.clear()
        self.writes.clear()
        for cache, shelf in list(self._shelves.items()):
            self._shelves[cache] = type(shelf)(shelf.capacity, self._clock)

    def status(self) -> dict[str, Any]:
        states = [shelf.by_state() for shelf in self._shelves.values()]
        return {
            "hits": self._hits_before + sum(shelf.hits for shelf in self._shelves.values()),
            "misses": {cause: self.counts[cause] for cause in CAUSES},
            "lines": {letter: sum(state[letter] for state in states) for letter in "MES"},
            "capacity": sum(shelf.capacity for shelf in self._shelves.values()),
            "evictions": self._evictions_before
            + sum(shelf.evictions for shelf in self._shelves.values()),
            "fetching": len(self.flights),
            **{name: count for name, count in self.counts.items() if name not in CAUSES},
        }

    def check(self) -> None:
        """Assert the invariants; the simulator calls it."""
        counted: dict[Lease, int] = {}
        for shelf in self._shelves.values():
            shelf.check()
            for line in shelf.lines.values():
                counted[line.lease] = counted.get(line.lease, 0) + 1
        for lease in self.leases.values():
            assert lease.lines == counted.get(lease, 0)
        for (name, how), flight in self.flights.items():
            assert (flight.name, flight.how) == (name, how)
            assert flight.waiters or flight.first, "nobody waits for what was never asked"


def _void(flight: Flight) -> None:
    for waiter in flight.waiters:
        waiter.who.void = True
