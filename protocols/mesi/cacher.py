"""A cacher: lines held under leases of their homes, in a node or in a client.

The law: a line is used only while the lease of its home's term and session lasts, counted from the
sending of what was answered by it; an invalidation is heeded before it is acknowledged, and always
acknowledged; what it overtook is not kept. Whatever is lost is asked for again, under a new number.

It does no I/O: it is told what came (`read`, `granted`, `invalidated`, …) and asked at the end of
a turn what to send (`flush`) and whom to answer (`answered`). Only hits are not its business: they
are those of a `Shelf`.
"""

from __future__ import annotations

from collections.abc import Callable
from typing import Any

from ..errors import Code
from ..plugin import Failure
from .eviction import FOREVER, Lease, Line
from .flights import WAITERS_MAX, Flight, Sample, Waiter
from .holding import BOUNDED_S, LEASE_S, TTL_SHARE, Holding
from .messages import (
    EXCLUSIVE,
    GLANCE,
    INVALID,
    LINEAR,
    SAMPLE,
    SHARED,
    Entry,
    Fill,
    Grants,
    Invalidate,
    Name,
    Wants,
)

RENEW_S = LEASE_S / 3
AGAIN_S, AGAIN_MAX_S = 0.1, 0.8
"""A fetch that is not answered is repeated after so long, then twice that, …"""

SAMPLE_S = 0.1
"""Hits are compared with their homes so often: where hits are many, that would be all there is."""

FLIGHTS_MAX = 10_000
MANY, LOOK_S = 500, 20e-6
"""Each look at the fetches under way costs about a microsecond for each of them. Beyond so many it
waits so long for each, or looking would be all there is."""

ROWS_MAX = 1_000
"""Fetches and acknowledgements in one `Wants`."""

BUSY = Failure(Code.BUSY, "too many reads wait for the homes of their keys; retry later")
SILENT = Failure(Code.BUSY, "the home of the key does not answer; retry")


class Cacher(Holding):
    """`name`: unique for all time among cachers. `clock`: seconds, monotonic, counting suspended
    time, read anew at each call. `group_of`: the group of a name, 0 while that is not known.
    `patience_s`: a read that is not answered for so long fails with BUSY."""

    def __init__(
        self,
        name: str,
        clock: Callable[[], float],
        group_of: Callable[[Name], int],
        patience_s: float = FOREVER,
    ) -> None:
        super().__init__(name, clock, group_of)
        self._patience_s = patience_s
        self._look_at = FOREVER
        self._sample_at = -FOREVER

    # Reads

    def read(self, name: Name, waiter: Any, now: float, *, bounded: bool = False) -> None:
        """Fetch what was missed, or share a fetch that is under way. It comes by `answered`."""
        self.counts[self.shelf_of(name).missed(name)] += 1
        flight = self.flights.get((name, LINEAR))
        if flight is None and bounded:
            flight = self.flights.get((name, GLANCE))
        if flight is None:
            flight = self._fly(name, GLANCE if bounded else LINEAR)
        else:
            self.counts["coalesced"] += 1
        if flight is None or len(flight.waiters) >= WAITERS_MAX:
            self.answered.append((waiter, BUSY))
        else:
            flight.waiters.append(Waiter(waiter, self.number + 1, now))
            self._look_at = min(self._look_at, now + self._patience_s)

    def cancel(self, name: Name, waiter: Any) -> None:
        """Who read gave up; the others are not harmed, and the line is fetched all the same."""
        for how in (LINEAR, GLANCE):
            flight = self.flights.get((name, how))
            if flight is not None:
                flight.waiters = [one for one in flight.waiters if one.who is not waiter]
                if not flight.first:
                    self._landed(flight)

    def _fly(self, name: Name, how: int) -> Flight | None:
        if len(self.flights) >= FLIGHTS_MAX:
            return None
        flight = Flight(name, how, self._group_of(name))
        self.flights[name, how] = self._open[name, how] = flight
        return flight

    # What homes say

    def granted(self, group: int, grants: Grants) -> None:
        lease = self._lease(group, grants.term, grants.session)
        sent = self._sent.get(grants.leased) if grants.leased else None
        if lease is not None and sent is not None:
            lease.until = max(lease.until, sent + LEASE_S)
        for cache, key, floor in grants.owed:
            self._invalidate(group, (cache, key), floor)
            self._owe(group, (cache, key), floor)
        valid = lease is not None and self._clock() < lease.until
        for fill in grants.fills:
            flight = self.flights.get(((fill.cache, fill.key), fill.how))
            # An answer to what was asked before this flight began says nothing of now.
            if flight is not None and 0 < flight.first <= fill.number:
                self.counts["fills"] += 1
                self._fill(flight, fill, lease if valid else None)
        if lease is not None:
            self._share(grants.shared, lease)

    def _fill(self, flight: Flight, fill: Fill, lease: Lease | None) -> None:
        name, sent = flight.name, self._sent.get(fill.number)
        if fill.failure is not None:
            self._fail(flight, flight.part(fill.number, good=False), fill.failure)
            return
        if flight.how == SAMPLE:
            self._compare(flight, fill, lease)
            return
        if flight.how == GLANCE:
            good = kept = sent is not None and self._clock() < sent + BOUNDED_S
            lease, state = self._unleased, INVALID
        else:
            good = lease is not None and fill.as_of >= flight.floor and fill.number > flight.barrier
            kept, state = good and sent is not None, EXCLUSIVE if fill.exclusive else SHARED
        if kept and lease is not None and sent is not None:
            life = fill.ttl_us * TTL_SHARE / 1e6 if fill.ttl_us >= 0 else FOREVER
            until, fresh_until = sent + life, min(sent + life, sent + BOUNDED_S)
            line = Line(fill.value, fill.version, fill.as_of, state, lease, until, fresh_until)
            if self._clock() < until:
                self.shelf_of(name).put(name, line)
        entry = Entry(fill.version, fill.value or b"", state if kept else INVALID)
        for waiter in flight.part(fill.number, good):
            self.answered.append((waiter.who, entry))
        self._landed(flight)

    def _fail(self, flight: Flight, waiters: list[Waiter], failure: Failure) -> None:
        if flight.how != SAMPLE:  # for which nobody waits
            self.answered += [(waiter.who, failure) for waiter in waiters]
        self._landed(flight)

    def _landed(self, flight: Flight) -> None:
        key = (flight.name, flight.how)
        if flight.waiters:
            flight.again()
            self._open[key] = flight
        else:
            del self.flights[key]
            self._open.pop(key, None)

    def invalidated(self, message: Invalidate) -> None:
        """A home published what is about to be written."""
        group, cache = message.group, message.cache
        for key, floor, holders in message.rows:
            self._invalidate(group, (cache, key), floor)
            if self.name in holders:
                self._owe(group, (cache, key), floor)

    def refused(self, number: int, failure: Failure) -> None:
        """What was sent by that number failed for good: who waits for it is told."""
        for flight in list(self.flights.values()):
            if 0 < flight.first <= number:
                self._fail(flight, flight.part(number, good=False), failure)

    def led(self, group: int) -> None:
        """Another home is there: what is under way is asked of it at once."""
        for key, flight in self.flights.items():
            if flight.group == group:
                self._open[key] = flight
        lease = self.leases.get(group)
        if lease is not None:
            lease.asked_at = -FOREVER

    # Samples

    def _take_samples(self, now: float) -> None:
        for shelf in self._shelves.values():
            if shelf.samples:
                self._sample_at = now + SAMPLE_S
                samples, shelf.samples = shelf.samples, []
                for name, line in samples:
                    held = shelf.lines.get(name) is line and line.lease.term
                    if held and (name, SAMPLE) not in self.flights:
                        flight = self._fly(name, SAMPLE)
                        if flight is not None:
                            waiter = Waiter(Sample(line), self.number + 1, self._clock())
                            flight.waiters.append(waiter)

    def _compare(self, flight: Flight, fill: Fill, lease: Lease | None) -> None:
        """Was the hit right? If the line was good all the time, nobody wrote meanwhile."""
        now = self._clock()
        for waiter in flight.part(fill.number, good=True):
            sample = waiter.who
            line = sample.line
            if sample.void or line.lease is not lease or now >= line.until:
                continue
            self.counts["sampled"] += 1
            if line.version != fill.version:
                self.counts["stale"] += 1
        self._landed(flight)

    # The end of a turn

    def flush(self, now: float) -> list[tuple[int, Wants]]:
        """What is to be sent to homes now, by group."""
        if now >= self._sample_at:
            self._take_samples(now)
        groups: dict[int, list[Flight]] = {group: [] for group in self._acks}
        if self._open:
            unknown: dict[tuple[Name, int], Flight] = {}
            for key, flight in self._open.items():
                flight.group = flight.group or self._group_of(flight.name)
                if flight.group:
                    groups.setdefault(flight.group, []).append(flight)
                else:
                    unknown[key] = flight
            self._open = unknown
        for group, lease in self.leases.items():
            if now >= lease.asked_at + RENEW_S and lease.lines > 0 and group not in groups:
                groups[group] = []
        wanted: list[tuple[int, Wants]] = []
        for group, flights in groups.items():
            wanted += self._wants(group, flights, now)
        return wanted

    def _wants(self, group: int, flights: list[Flight], now: float) -> list[tuple[int, Wants]]:
        acks = [(*name, floor) for name, floor in self._acks.pop(group, {}).items()]
        self.counts["acked"] += len(acks)
        capacity = sum(shelf.capacity for shelf in self._shelves.values())
        lease, wanted = self.leases.get(group), []
        while True:
            number = self._next(now)
            # First what was let go: what is asked for may be the same line.
            told, acks = acks[:ROWS_MAX], acks[ROWS_MAX:]
            room = ROWS_MAX - len(told)
            part, flights = flights[:room], flights[room:]
            for flight in part:
                flight.first = flight.first or number
                flight.asked_at = now
                flight.tries += 1
                self._look_at = min(self._look_at, now + _pause(flight.tries))
            renew = lease is not None and lease.lines > 0 and now >= lease.asked_at + RENEW_S
            if lease is not None and (renew or part):
                lease.asked_at = now
            fetches = tuple((*flight.name, flight.how) for flight in part)
            wanted.append((group, Wants(number, capacity, renew, fetches, tuple(told))))
            if not flights and not acks:
                return wanted

    # Time

    def deadline(self) -> float | None:
        """When `on_deadline` is wanted next; it may be a little early."""
        oldest = FOREVER
        for lease in self.leases.values():
            if lease.asked_at < oldest and lease.lines > 0:
                oldest = lease.asked_at
        found = min(self._look_at, oldest + RENEW_S)
        return found if found < FOREVER else None

    def on_deadline(self, now: float) -> None:
        """Ask again for what did not come, and fail who waited too long; `flush` renews."""
        if now < self._look_at:
            return
        self._look_at = FOREVER
        for key, flight in list(self.flights.items()):
            if flight.waiters and now >= flight.waiters[0].came_at + self._patience_s:
                late = flight.late(now, self._patience_s)
                if not flight.waiters:
                    self._fail(flight, late, SILENT)
                    continue
                self.answered += [(waiter.who, SILENT) for waiter in late]
            again_at = flight.asked_at + _pause(flight.tries)
            if flight.first and now >= again_at:
                self._open[key] = flight
            elif flight.first:
                self._look_at = min(self._look_at, again_at)
            if flight.waiters:
                self._look_at = min(self._look_at, flight.waiters[0].came_at + self._patience_s)
        if len(self.flights) > MANY:
            self._look_at = max(self._look_at, now + LOOK_S * len(self.flights))


def _pause(tries: int) -> float:
    return float(min(AGAIN_MAX_S, AGAIN_S * 2 ** min(tries - 1, 10)))
