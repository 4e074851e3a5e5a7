"""Fetches lines from their homes and holds them under leases.

A line is used only while the lease of the term and session that granted it is valid. A lease counts
from when the request was sent. Lost messages are retried under a new number.

There is no I/O here. The driver reports events (`read`, `granted`, `invalidated`), then collects
messages from `flush` and `take_renewals`, and results from `completed`.
Hits bypass the cacher: see `LruCache.hit`.
"""

from __future__ import annotations

import operator
from collections import Counter, OrderedDict
from collections.abc import Callable, Iterable
from typing import Any

from ...errors import Code
from ...plugin import FOREVER, Failure, Result
from ..messages import (
    BOUNDED,
    EXCLUSIVE,
    INVALID,
    LINEARIZABLE,
    SAMPLE,
    SHARED,
    Entry,
    Fill,
    Invalidate,
    LeasesRenewed,
    LineGrants,
    LineRequests,
    Name,
    Owed,
    Owned,
    RenewLeases,
    WriteBack,
    Written,
)
from ..timing import BOUNDED_S, LEASE_S, TTL_SHARE
from .dirty import DirtyLines, OwnedLine
from .eviction import CAUSES, LEASE, SAMPLES_MAX, Eviction, Lease, Line, LruCache
from .fetches import FLIGHTS_MAX, WAITERS_MAX, FetchTable, InFlightFetch, Sample, Waiter
from .invalidation import Invalidator
from .lines import LineTable
from .probing import HomeProbes
from .renewal import NodeOf, Renewer
from .response_times import ResponseTimes

REVALIDATE_S = 0.25
"""A renewal that readers wait for has this long from when it is sent. Then their lines are fetched,
which costs far more."""

RETRY_S, RETRY_MAX_S = 0.1, 0.8
"""First and longest delay before an unanswered fetch is probed for. This wait and the one above
are longer for a home that responds slowly."""

SAMPLE_S, FEW_SAMPLES_S = 0.1, 60.0
"""The least time between verifications of sampled hits, each of which costs the homes a fetch. A
batch that is not full waits for the longer time."""

SCAN_FREELY_MAX, SCAN_PAUSE_S = 500, 20e-6
"""A timeout scan costs about 1 µs per fetch. Above this many, wait this long per fetch between
scans, so that scanning cannot take all the time."""

SWEEP_PAUSE_S = 0.001
"""Between the turns that free invalidated lines."""

ROWS_MAX = 1_000
"""Fetches and acknowledgements in one `LineRequests`."""

BUSY = Failure(
    Code.BUSY,
    f"too many cache misses are pending (limits: {FLIGHTS_MAX} keys, {WAITERS_MAX} readers); "
    "retry later",
)
SILENT = Failure(Code.BUSY, "the leader of the key's partition does not answer; retry")


class Cacher:
    """`name` must never be reused by another cacher. `clock` is monotonic, includes suspended time
    and is not cached. `group_of` returns 0 while a name's group is unknown. A read fails with BUSY
    after `timeout_s`; `before(now, seconds)` says when that time began, without the process's own
    pauses. A read that waits in a full link does not fail: `flowed_at(group)` is when that link
    last moved bytes, and `progress_at(group)` leaves out those of notifications.
    For `node_of`, see `Renewer`."""

    def __init__(
        self,
        name: str,
        clock: Callable[[], float],
        group_of: Callable[[Name], int],
        timeout_s: float = FOREVER,
        node_of: NodeOf | None = None,
        before: Callable[[float, float], float] = operator.sub,
        flowed_at: Callable[[int], float] = lambda _: -FOREVER,
        progress_at: Callable[[int], float] | None = None,
    ) -> None:
        self.name = name
        self.number = 0
        """Of the last message sent."""
        self.completed: list[tuple[Any, Result]] = []
        """(reader, `Entry` or `Failure`), for the driver to take."""
        self.leases: dict[int, Lease] = {}
        self.lines = LineTable(clock)
        self.fetches = FetchTable(group_of)
        self.dirty = DirtyLines(self.lines)
        self.invalidator = Invalidator(self.lines, self.fetches, self.dirty, group_of)
        self.renewer = Renewer(self.leases, self.lines, self.dirty, node_of)
        self.response_times = ResponseTimes()
        self.flights = self.fetches.flights
        self.writes = self.invalidator.writes
        self.counts = dict.fromkeys(
            (
                *CAUSES,
                "coalesced",
                "fills",
                "revalidated",
                "invalidations",
                "acked",
                "sampled",
                "stale",
            ),
            0,
        )
        self._clock = clock
        self._unleased: dict[int, Lease] = {}  # By group, for lines that serve only bounded reads.
        self._renounced: dict[int, int] = {}  # By group, the term whose home has asked.
        self._answered: dict[int, int] = {}  # By group, the term whose home got its answer.
        # Send times by message number, kept for as long as a lease could count from them.
        self._sent: OrderedDict[int, float] = OrderedDict()
        self._timeout_s = timeout_s
        self._before = before
        self._progress_at = progress_at or flowed_at
        self._probes = HomeProbes(flowed_at)
        self._scan_at = FOREVER
        self._sample_at = clock()
        self._unpark_at = FOREVER
        self._sweep_at = FOREVER

    def open_lru(
        self, cache: str = "", capacity: int = 100, eviction: Eviction = "lru"
    ) -> LruCache:
        """Open a cache's lines. The first eviction policy and the largest capacity win."""
        return self.lines.open(cache, capacity, eviction)

    def remove_lru(self, cache: str) -> None:
        """Drop all lines of a cache that has no fetch or write in flight."""
        self.dirty.close([cache])
        self.lines.remove(cache)

    def busy_caches(self) -> set[str]:
        """Return the caches with a dirty line, or a fetch or write in flight."""
        names = [
            *self.writes,
            *self.dirty.pending,
            *(one.name for one in self.dirty.modified.copy()),
        ]
        return {name[0] for name in names} | {name[0] for name, _ in self.flights}

    # Reads

    def read(self, name: Name, waiter: Any, now: float, *, bounded: bool = False) -> None:
        """Start or join a fetch for a missed line. The result appears in `completed`."""
        lru = self.lines.of(name)
        line = lru.get(name)
        revalidate = line is not None and not bounded and self._revalidates(line, now)
        self.counts[LEASE if revalidate else lru.missed(name)] += 1
        flight = self.flights.get((name, LINEARIZABLE))
        if flight is None and bounded:
            flight = self.flights.get((name, BOUNDED))
        if flight is None:
            flight = self.fetches.start(name, BOUNDED if bounded else LINEARIZABLE)
            if revalidate and flight is not None:
                self.fetches.park(flight)
        else:
            self.counts["coalesced"] += 1
        if flight is None or len(flight.waiters) >= WAITERS_MAX:
            self.completed.append((waiter, BUSY))
        else:
            flight.waiters.append(Waiter(waiter, self.number + 1, now))
            self._scan_at = min(self._scan_at, now + self._timeout_s)

    def _revalidates(self, line: Line, now: float) -> bool:
        """Whether the line lacks only a lease, which is then requested."""
        return now < line.until and not line.owned and self.renewer.request(line.lease, now)

    def _unpark(self, group: int, renewed: Lease | None = None, number: int = 0) -> None:
        """Serve the readers whose lines are valid again, and fetch the other lines.

        A lease that was `renewed` in response to message `number` may have expired on arrival. Its
        lines were still current at some time after that message, which serves earlier readers.
        """
        now = self._clock()
        for flight in self.fetches.unpark(group):
            lru = self.lines.of(flight.name)
            line = lru.get(flight.name)
            valid = line is not None and now < line.lease.until
            if (
                line is None
                or line.owned
                or now >= line.until
                or not (valid or line.lease is renewed)
            ):
                self.fetches.resend(flight)
                continue
            self.counts["revalidated"] += 1
            lru.mark_used(flight.name, line)
            entry = Entry(line.version, line.value or b"", line.state)
            for waiter in flight.take_completed(number, valid):
                self.completed.append((waiter.requester, entry))
            self.fetches.finish(flight)
        if not self.fetches.parked:
            self._unpark_at = FOREVER

    def cancel(self, name: Name, waiter: Any) -> None:
        """Remove a reader. A fetch that was already sent continues."""
        for mode in (LINEARIZABLE, BOUNDED):
            flight = self.flights.get((name, mode))
            if flight is not None:
                flight.waiters = [one for one in flight.waiters if one.requester is not waiter]
                if not flight.first:
                    self.fetches.finish(flight)

    # Writes by this cacher's own client

    def begin_write(self, name: Name, now: float) -> int:
        """Drop the line and return the number that the write operation must carry."""
        number = self._next_number(now)
        self.invalidator.begin_write(name, number)
        return number

    def end_write(
        self, name: Name, number: int, group: int, result: object, value: bytes, ttl_us: int
    ) -> None:
        """End an answered or abandoned write. Cache the value if the home granted the line."""
        writing, lru = self.invalidator.end_write(name), self.lines.of(name)
        if not isinstance(result, (Written, Owned)) or not result.term or number != writing.number:
            return
        lease, sent = self._lease(group, result.term, result.session), self._sent.get(number)
        if lease is None or sent is None or result.version < writing.floor:
            return
        self.renewer.extend(lease, sent)
        until = sent + ttl_us * TTL_SHARE / 1e6 if ttl_us else FOREVER
        fresh_until = min(until, sent + BOUNDED_S)
        version = result.version
        line = Line(value, version, version, EXCLUSIVE, lease, until, fresh_until)
        lru.put(name, OwnedLine(name, line, self.dirty) if type(result) is Owned else line)

    def begin_write_backs(self, now: float) -> list[WriteBack]:
        """Begin a write for each released dirty line. Start no other read or write of a name while
        it is in `dirty.pending`."""
        unsent, self.dirty.unsent = self.dirty.unsent, {}
        writes, capacity = [], self.lines.capacity()
        for name, pending in unsent.items():
            line, number = pending.line, self.begin_write(name, now)
            ttl_us = max(1, int((line.until - now) * 1e6)) if line.until < FOREVER else 0
            wanted, term = capacity if pending.keep else 0, line.lease.term
            writes.append(WriteBack(*name, line.value, ttl_us, number, wanted, term, line.version))
        return writes

    def end_write_back(self, name: Name) -> None:
        """Send the acknowledgement that waited for a write-back. Call it before `end_write`."""
        pending = self.dirty.pending.pop(name)
        if pending.floor:
            group = pending.line.lease.group
            self.invalidator.invalidate(group, name, pending.floor, acknowledge=True)

    # Messages from homes

    def granted(self, group: int, grants: LineGrants) -> None:
        lease = self._lease(group, grants.term, grants.session)
        if grants.renounce:
            if not self.dirty.has_lines_of(group) and self._answered.get(group) != grants.term:
                self._renounced[group] = grants.term
                self._answered[group] = grants.term
            return
        sent = self._sent.get(grants.leased) if grants.leased else None
        self._invalidate(group, grants.owed)
        self.renewer.responded(group)
        if lease is not None and sent is not None:
            self.renewer.extend(lease, sent)
        now = self._clock()
        valid = lease is not None and now < lease.until
        filled = grants.fills[-1].number if grants.fills else 0
        if answered := max(grants.leased, filled):
            self.fetches.on_answered(group, answered)
            self._observe_response(group, answered)
        if group in self._probes.unanswered and self._probes.on_response(group, answered, now):
            self._scan_at = min(self._scan_at, now + SCAN_PAUSE_S * len(self.flights))
        round_trip_s = self.response_times.round_trip_s(group)
        for fill in grants.fills:
            flight = self.flights.get(((fill.cache, fill.key), fill.mode))
            # A response to a message from before this fetch may be stale.
            if flight is not None and 0 < flight.first <= fill.number:
                self.counts["fills"] += 1
                self.fetches.on_fill(len(fill.value or b""))
                self.fetches.adapt_window(flight.sent_at, now, round_trip_s)
                self._fill(flight, fill, lease if valid else None)
            elif flight is not None and not fill.number:
                flight.cause = fill.failure
        if lease is not None:
            self._share(grants.shared, lease)
        if group in self.fetches.parked:
            self._unpark(group)

    def renewed(self, response: LeasesRenewed) -> None:
        sent, parked = self._sent.get(response.number), self.fetches.parked
        for group, term, session, missed in response.leases:
            if missed:  # First: other threads may read as soon as the lease is valid.
                self._invalidate(group, missed)
            self._observe_response(group, response.number)
            lease = self._lease(group, term, session)
            if lease is not None and sent is not None:
                self.renewer.extend(lease, sent - response.shortened_us / 1e6)
            if group in parked:
                self._unpark(group, lease, response.number)
        for group in response.refused:
            self.renewer.refused(group)
            self._unpark(group)

    def _observe_response(self, group: int, number: int) -> None:
        now = self._clock()
        self.response_times.observe(group, now - self._sent.get(number, -FOREVER), now)

    def _invalidate(self, group: int, owed: Owed) -> None:
        for cache, key, floor in owed:
            self.counts["invalidations"] += 1
            self.invalidator.invalidate(group, (cache, key), floor, acknowledge=True)

    def _fill(self, flight: InFlightFetch, fill: Fill, lease: Lease | None) -> None:
        name, sent = flight.name, self._sent.get(fill.number)
        if fill.failure is not None:
            self._fail(flight, flight.take_completed(fill.number, good=False), fill.failure)
            return
        if flight.mode == SAMPLE:
            self._compare(flight, fill, lease)
            return
        if flight.mode == BOUNDED:
            good = kept = sent is not None and self._clock() < sent + BOUNDED_S
            lease = self._unleased.setdefault(flight.group, Lease(flight.group, 0, 0))
            state = INVALID
        else:
            good = lease is not None and fill.as_of >= flight.floor and fill.number > flight.barrier
            kept, state = good and sent is not None, EXCLUSIVE if fill.exclusive else SHARED
        if kept and lease is not None and sent is not None:
            life = fill.ttl_us * TTL_SHARE / 1e6 if fill.ttl_us >= 0 else FOREVER
            until, fresh_until = sent + life, min(sent + life, sent + BOUNDED_S)
            line = Line(fill.value, fill.version, fill.as_of, state, lease, until, fresh_until)
            if self._clock() < until:
                self.lines.of(name).put(name, line)
        entry = Entry(fill.version, fill.value or b"", state if kept else INVALID)
        for waiter in flight.take_completed(fill.number, good):
            self.completed.append((waiter.requester, entry))
        self.fetches.finish(flight)

    def _fail(self, flight: InFlightFetch, waiters: list[Waiter], failure: Failure) -> None:
        if flight.mode != SAMPLE:  # Samples have no reader.
            self.completed += [(waiter.requester, failure) for waiter in waiters]
        self.fetches.finish(flight)

    def invalidated(self, message: Invalidate) -> None:
        group, cache = message.group, message.cache
        self.counts["invalidations"] += len(message.rows)
        for key, floor, holders in message.rows:
            self.invalidator.invalidate(group, (cache, key), floor, self.name in holders)

    def refused(self, number: int, failure: Failure) -> None:
        """Fail the readers of a message that was refused for good."""
        denied = failure.detail if failure.code is Code.PERMISSION_DENIED else ()
        for flight in list(self.flights.values()):
            if denied and flight.name[0] not in denied:
                self.fetches.resend(flight)  # It only shared a message with a forbidden cache.
            elif 0 < flight.first <= number:
                self._fail(flight, flight.take_completed(number, good=False), failure)

    def led(self, group: int) -> None:
        """The group has a new leader: resend its fetches."""
        for flight in self.flights.values():
            if flight.group == group:
                self.fetches.resend(flight)
        self.renewer.responded(group)
        self.response_times.forget(group)

    # Leases

    def _lease(self, group: int, term: int, session: int) -> Lease | None:
        """Return the session's lease, and end any earlier one. None if a later one exists."""
        lease = self.leases.get(group)
        if lease is None or (lease.term, lease.session) < (term, session):
            if lease is not None:
                lease.until = -FOREVER
            lease = self.leases[group] = Lease(group, term, session)
        return lease if (lease.term, lease.session) == (term, session) else None

    def _share(self, names: Iterable[Name], lease: Lease) -> None:
        for name in names:
            line = self.lines.of(name).lines.get(name)
            if line is not None and line.lease is lease and not line.owned:
                line.state = SHARED

    def _next_number(self, now: float) -> int:
        """Allocate a message number and remember its send time."""
        self.number = number = self.number + 1
        sent = self._sent
        sent[number] = now
        while sent and sent[next(iter(sent))] < now - LEASE_S:
            sent.popitem(last=False)
        return number

    def groups(self) -> list[int]:
        """Return the groups in which a write may wait for this cacher."""
        now = self._clock()
        held = {group: None for group, lease in self.leases.items() if lease.until > now}
        held.update((flight.group, None) for flight in self.flights.values() if flight.group)
        return sorted(held)

    # Samples

    def _take_samples(self, now: float) -> None:
        least = 1 if now >= self._sample_at + FEW_SAMPLES_S else SAMPLES_MAX
        for lru in self.lines.by_cache.values():
            if len(lru.samples) >= least:
                self._sample_at = now + SAMPLE_S
                samples, lru.samples = lru.samples, []
                for name, line in samples:
                    held = lru.get(name) is line and line.lease.term and not line.owned
                    if held and (name, SAMPLE) not in self.flights:
                        flight = self.fetches.start(name, SAMPLE)
                        if flight is not None:
                            waiter = Waiter(Sample(line), self.number + 1, self._clock())
                            flight.waiters.append(waiter)

    def _compare(self, flight: InFlightFetch, fill: Fill, lease: Lease | None) -> None:
        """Verify a hit: a line that stayed valid throughout must match the home's version."""
        now = self._clock()
        for waiter in flight.take_completed(fill.number, good=True):
            sample = waiter.requester
            line = sample.line
            valid_until = min(line.until, line.lease.until)
            if sample.void or line.lease is not lease or now >= valid_until:
                continue
            self.counts["sampled"] += 1
            if line.version != fill.version:
                self.counts["stale"] += 1
        self.fetches.finish(flight)

    # The end of a turn

    def flush(self, now: float) -> list[tuple[int, LineRequests]]:
        """Return the messages to send now, as (group, message)."""
        if self.lines.unswept:
            self.lines.sweep()
            self._sweep_at = now + SWEEP_PAUSE_S if self.lines.unswept else FOREVER
        if now >= self._sample_at:
            self._take_samples(now)
        if self.fetches.parked and self._unpark_at == FOREVER:
            slow_s = max(self.response_times.allowance_s(one, now) for one in self.fetches.parked)
            self._unpark_at = now + REVALIDATE_S + slow_s
        groups: dict[int, list[InFlightFetch]] = {group: [] for group in self.invalidator.acks}
        if self.fetches.unsent or self.fetches.held:
            self.fetches.take_unsent(groups)
        renewing = self.renewer.take_by_group(now)
        if self._probes.due:
            renewing |= self._probes.due
        for group in renewing:
            groups.setdefault(group, [])
        wanted = self.take_renunciations() if self._renounced else []
        for group, flights in groups.items():
            wanted += self._line_requests(group, flights, group in renewing, now)
            if group in self._probes.due:
                self._probes.on_sent(group, self.number, now)
        return wanted

    def take_renunciations(self) -> list[tuple[int, LineRequests]]:
        """Return the answers to new homes, as (group, message). `flush` returns those left."""
        answers = []
        while self._renounced:
            group, term = self._renounced.popitem()
            answer = LineRequests(self.number, self.lines.capacity(), renounced=term)
            answers.append((group, answer))
        return answers

    def take_renewals(self, now: float) -> list[tuple[str, RenewLeases]]:
        """Return the renewals to send after `flush`, as (node, message)."""
        if not self.renewer.by_node:
            return []
        due, self.renewer.by_node = self.renewer.by_node, {}
        renewals = []
        for node, groups in due.items():
            is_awaited = any(group in self.fetches.parked for group in groups)
            renewals.append((node, RenewLeases(self._next_number(now), tuple(groups), is_awaited)))
        return renewals

    def _line_requests(
        self, group: int, flights: list[InFlightFetch], renew: bool, now: float
    ) -> list[tuple[int, LineRequests]]:
        acks = self.invalidator.take_acks(group)
        self.counts["acked"] += len(acks)
        capacity = self.lines.capacity()
        lease, wanted = self.leases.get(group), []
        while True:
            number = self._next_number(now)
            # Acknowledgements go first, because a fetch may be for the same line.
            acked, acks = acks[:ROWS_MAX], acks[ROWS_MAX:]
            room = ROWS_MAX - len(acked)
            part, flights = flights[:room], flights[room:]
            for flight in part:
                flight.first = flight.first or number
                flight.sent_at = now
                flight.tries += 1
                self._scan_at = min(self._scan_at, now + _backoff(flight.tries))
            if lease is not None and (renew or part):
                lease.sent_at = now
            fetches = tuple((*flight.name, flight.mode) for flight in part)
            wanted.append((group, LineRequests(number, capacity, renew, fetches, tuple(acked))))
            if not flights and not acks:
                return wanted

    # Time

    def deadline(self) -> float | None:
        """When `on_deadline` is due; it may be a little early."""
        due = min(
            self._scan_at,
            self._unpark_at,
            self._sweep_at,
            self.renewer.check_at,
            self.dirty.flush_at,
        )
        return due if due < FOREVER else None

    def on_deadline(self, now: float) -> None:
        """Retry unanswered fetches and time out readers. `flush` renews leases."""
        if now >= self.dirty.flush_at:
            self.dirty.release_all(keep=True)
        if now >= self._unpark_at:
            self._unpark_at = FOREVER
            for group in list(self.fetches.parked):
                self._unpark(group)
        if now < self._scan_at:
            return
        self._scan_at = FOREVER
        timeout_s = now - self._before(now, self._timeout_s)
        for flight in list(self.flights.values()):
            if now >= self._waiting_since(flight) + timeout_s:
                late = flight.take_timed_out(now, timeout_s)
                if not flight.waiters:
                    self._fail(flight, late, flight.cause or SILENT)
                    continue
                self.completed += [(waiter.requester, flight.cause or SILENT) for waiter in late]
            is_bulk = self.fetches.is_bulk(flight)
            if is_bulk and now >= flight.sent_at + RETRY_S:
                self.fetches.on_late(flight)
            elif is_bulk and not flight.stuck:
                self._scan_at = min(self._scan_at, flight.sent_at + RETRY_S)
            wait_s = RETRY_MAX_S if is_bulk else _backoff(flight.tries)
            retry_at = flight.sent_at + wait_s + self.response_times.allowance_s(flight.group, now)
            if flight.first and now >= retry_at:
                self._resend_or_probe(flight, now)
            elif flight.first:
                self._scan_at = min(self._scan_at, retry_at)
            self._scan_at = min(self._scan_at, self._waiting_since(flight) + timeout_s)
        if len(self.flights) > SCAN_FREELY_MAX:
            self._scan_at = max(self._scan_at, now + SCAN_PAUSE_S * len(self.flights))

    def _waiting_since(self, flight: InFlightFetch) -> float:
        """When the timeout of a fetch's first reader began."""
        if not flight.waiters:
            return FOREVER
        arrived_at = flight.waiters[0].arrived_at
        sent_at = min(flight.sent_at, arrived_at + 2 * self._timeout_s)  # Copies must not go on.
        if flight.first and not self._probes.have_overtaken(flight.group, sent_at):
            return max(arrived_at, self._progress_at(flight.group))
        if not flight.first:  # It waits for room, for at most twice the timeout.
            return max(
                arrived_at, min(self._progress_at(flight.group), arrived_at + self._timeout_s)
            )
        return arrived_at

    def _resend_or_probe(self, flight: InFlightFetch, now: float) -> None:
        if self._probes.have_overtaken(flight.group, flight.sent_at):
            self.fetches.resend(flight)
        else:
            interval_s = min(max(RETRY_S, (now - flight.sent_at) / 2), RETRY_MAX_S)
            self._scan_at = min(self._scan_at, self._probes.request(flight.group, interval_s, now))

    def drop(self) -> None:
        """Forget all lines, leases and requests. Message numbers keep rising."""
        self.leases.clear()
        self.renewer.by_node.clear()
        self.fetches.clear()
        self._probes.due.clear()
        self.writes.clear()
        self.lines.reset()

    def status(self, states: list[Counter[str]] | None = None) -> dict[str, Any]:
        """With many lines, collect `states` from `lines.by_state` over several turns."""
        return {
            "hits": self.lines.hits(),
            "misses": {cause: self.counts[cause] for cause in CAUSES},
            **self.lines.status(states or list(self.lines.by_state())),
            "fetching": len(self.flights),
            **{name: count for name, count in self.counts.items() if name not in CAUSES},
        }

    def check(self) -> None:
        """Assert the invariants; the simulator calls it."""
        self.lines.check(self.leases.values())
        self.fetches.check()


def _backoff(tries: int) -> float:
    return float(min(RETRY_MAX_S, RETRY_S * 2 ** min(tries - 1, 10)))
