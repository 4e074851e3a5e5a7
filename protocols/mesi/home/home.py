"""The home of one partition in one Raft term: grants lines and leases to cachers.

A home has a `Directory` of holders, a `WriteScheduler`, an `InvalidationTracker`, an `Outbox` and a
`Backend` with the values.

It serves nothing until the leases of earlier homes have expired or are renounced (`takeover.py`),
or its predecessor has closed and reported their end (`handover/`).
So for `ROUND_S` after the start of a confirmed read round, and while it is open, no other home can
have served, and it answers reads without a new round. It always records a holder before granting it
a line.

A write that commits is as good as a read round that began when it arrived. A majority accepted
its entry in this term after that time, so no later leader had been elected by then, and all earlier
entries are applied. The time of the commit proves nothing, because acknowledgements can be delayed.
"""

from __future__ import annotations

from collections.abc import Callable, Sequence
from typing import Any, NamedTuple

from ...errors import Code
from ...plugin import FOREVER, Failure, GroupId, Port, Request, Result
from .. import counts
from ..memory import Memory
from ..messages import (
    LINEARIZABLE,
    SAMPLE,
    Add,
    Cas,
    CheckCount,
    CheckWatches,
    DecideSettings,
    DropSettings,
    Entry,
    Fill,
    GetTtl,
    Increment,
    KeyList,
    LineGrants,
    LineRequests,
    Name,
    NearResponse,
    Owned,
    Set,
    Sized,
    Ttl,
    WatchesChecked,
    WatchKey,
    Written,
)
from ..quotas import Quotas
from ..replies import Replies
from ..state.machine import CacheMachine
from ..timing import HOME_LEASE_S, ROUND_S, TAKEOVER_S, TTL_SHARE
from .backend import Backend, Fetch, Host, Write, retry_later
from .directory import Directory, Holder, Owner, Route
from .holder_list import HolderList
from .invalidation import InvalidationTracker
from .listings import Listings
from .outbox import Outbox, Publish, Send
from .router import Router
from .takeover import Takeover
from .watchers import Watchers
from .writes import WriteScheduler

FETCHES_MAX = 100_000
"""Waiting fetches per home. More are dropped, and cachers retry them."""

ROUND_BYTES = 1 << 20
"""Reading a value copies it. After this much, a round leaves its other fetches to the next."""

SWEEP_S = 5.0
"""Interval between scans for idle sessions."""

ABSENT = Entry(0)
LOST = Failure(Code.LEADER_LOST, "the partition's leader changed during the request; retry")
TOO_MANY_READS = Failure(
    Code.BUSY, f"the limit of {FETCHES_MAX} reads is waiting in this partition; retry later"
)


class PendingLineRequests:
    """One cacher's `LineRequests` since the last read round, merged, and the `requests` they came
    in."""

    __slots__ = ("capacity", "fetches", "number", "requests", "route")

    def __init__(self, route: Route) -> None:
        self.route = route
        self.number = 0
        self.capacity = 0
        self.fetches: dict[tuple[Name, int], int] = {}
        self.requests: list[tuple[Request, int]] = []


class ReadRound(NamedTuple):
    """The token of a Raft read round: what waits for it."""

    home: Home
    began_at: float
    line_requests: dict[str, PendingLineRequests]
    queries: list[tuple[Request, int]]
    done: Callable[[bool], None] | None = None


class Home:
    """The driver calls `flush` at the end of each turn, and `settle` after any later event."""

    def __init__(
        self,
        port: Port,
        group: GroupId,
        term: int,
        replies: Replies,
        send: Send,
        publish: Publish,
        backend: Callable[[Host], Backend],
        memory: Memory | None = None,
        quotas: Quotas | None = None,
        own_cacher: str = "",
    ) -> None:
        machine = port.machine(group)
        assert isinstance(machine, CacheMachine)
        self.port = port
        self.group = group
        self.term = term
        self.machine = machine
        self.serving = False
        self.serving_at = port.clock() + TAKEOVER_S
        self.may_inherit = True
        """It has neither served nor taken over its predecessor's state."""
        self.until = 0.0
        """No other home can serve before this time."""
        self.closed = False
        self.paused = False
        """A handover is about to end, and new writes wait."""
        self.on_acks: Callable[[str, LineRequests], None] | None = None
        self.on_confirmed: Callable[[GroupId, int, float], None] | None = None
        """Gets the group, the term and each new `until`."""
        self.own_cacher = own_cacher
        """The name of this node's."""
        self.counts = {"fetches": 0}
        self._replies = replies
        self._line_requests: dict[str, PendingLineRequests] = {}
        self._queries: list[tuple[Request, int]] = []
        self._unconfirmed_fetches = 0
        self._round_bytes = 0
        self._sweep_at = 0.0
        self._settling = False

        self.directory = Directory()
        self.holder_list = HolderList(self, self.directory, own_cacher)
        self.takeover = Takeover(self, send)
        self.outbox = Outbox(group, term, self.directory, self.holder_list, replies, send, publish)
        self._watchers = Watchers(port, group, term, self.directory)
        self.invalidations = InvalidationTracker(self.directory, self.outbox, self._watchers)
        self._memory = memory or Memory()
        self.backend = Router(self, backend(self), quotas or Quotas(port, self._memory))
        machine.on_evicted = self.evicted
        self.writes = WriteScheduler(
            port, group, term, self.directory, self.backend, self.invalidations, self._respond
        )
        self._listings = Listings(self.writes.batches, replies)

    # Requests

    def write(self, request: Request, position: int) -> None:
        operation: Any = request.operations[position]
        if (
            self.backend.remote
            and request.client
            and (fault := self.backend.fault(operation.cache))
        ):
            self._replies.add(request, position, retry_later(fault))
            return
        self.writes.submit(request, position, self.paused or not self.serving)

    def write_now(self, request: Request, operation: Set | Increment) -> Result | None:
        """Apply a request's only write at once, if it is volatile and concerns no cacher."""
        name, writing = (operation.cache, operation.key), self.writes.batches
        if not self.serving or self.paused or operation.number or name in self.directory.held:
            return None
        if writing and (name in writing or (name[0], "") in writing):
            return None
        if name in self.writes.behind_reads:  # The cache has just become volatile.
            return None
        result = self.backend.volatile.write_now(request, 0, operation)
        if result is not None:
            self.writes.counts["writes"] += 1
        return result

    def read_now(self, cache: str, key: str, clock: float) -> Entry | None:
        """Read from memory without granting a line. None if a fetch would have to wait.

        `clock` must have been read after the request arrived.
        """
        if not self.serving or clock >= self.until:
            return None
        # A value may be applied while holders still serve the previous one.
        writing = self.writes.batches
        if writing and ((cache, key) in writing or (cache, "") in writing):
            return None
        if self.directory.owners and (cache, key) in self.directory.owners:
            return None
        if self.machine.settings and self.machine.is_volatile(cache):
            row = self.backend.volatile.lookup((cache, key), clock)
        else:
            row = self.machine.lookup((cache, key))
            if row is not None and 0 < row.deadline_us <= self.port.real_time_us(self.group):
                return None  # It waits for `Expiry`.
            if row is not None and self.machine.settings:
                self.machine.on_read(cache, key)
        if row is not None and row.deadline_us and not self.port.real_time_known(self.group):
            return None
        return ABSENT if row is None else Entry(row.version, row.value)

    def query(self, request: Request, position: int) -> None:
        """Accept a query. It is answered after a read round."""
        self._queries.append((request, position))

    def on_line_requests(
        self,
        cacher: str,
        route: Route,
        line_requests: LineRequests,
        reply_to: tuple[Request, int] | None = None,
    ) -> None:
        """Accept a cacher's acknowledgements, fetches and lease renewal."""
        if line_requests.renounced:
            self.takeover.on_renounced(cacher, line_requests.renounced)
            return
        if line_requests.acks or not line_requests.capacity:
            self.writes.invalidated(self.invalidations.acknowledge(cacher, line_requests))
            if self.on_acks is not None:
                self.on_acks(cacher, line_requests)
            if not line_requests.capacity and self.serving:
                self.holder_list.on_left(cacher)
        if not line_requests.fetches and not line_requests.renew:
            if reply_to is not None and not line_requests.capacity:
                self._replies.add(*reply_to, NearResponse(LineGrants(self.term)))
            return
        pending = self._line_requests.get(cacher)
        if pending is None:
            pending = self._line_requests[cacher] = PendingLineRequests(route)
        pending.route = route
        pending.number = max(pending.number, line_requests.number)
        pending.capacity = line_requests.capacity
        waiting = self._unconfirmed_fetches + self.writes.blocked_fetches
        if waiting + len(line_requests.fetches) <= FETCHES_MAX:
            for cache, key, mode in line_requests.fetches:
                fetch = ((cache, key), mode)
                if fetch not in pending.fetches:
                    self._unconfirmed_fetches += 1
                pending.fetches[fetch] = max(pending.fetches.get(fetch, 0), line_requests.number)
        if reply_to is not None:
            pending.requests.append(reply_to)

    # Read rounds

    def confirmed(self, read: ReadRound) -> None:
        """A majority has confirmed this node's leadership."""
        self._confirm_until(max(self.until, read.began_at + ROUND_S))
        if read.done is not None:
            read.done(True)
        else:
            self._serve_round(read)

    def committed(self, arrived_at: float) -> None:
        """Extend a confirmation. One that has lapsed needs a round, which also waits until an
        outage is recorded."""
        if arrived_at < self.until < arrived_at + ROUND_S:
            self._confirm_until(arrived_at + ROUND_S)

    def _confirm_until(self, until: float) -> None:
        self.until = until
        if self.on_confirmed is not None:
            self.on_confirmed(self.group, self.term, until)

    def refused(self, read: ReadRound, failure: Failure) -> None:
        """Fail everything that waited for the round."""
        requests = list(read.queries)
        for pending in read.line_requests.values():
            self._unconfirmed_fetches -= len(pending.fetches)
            requests += pending.requests
        for request, position in requests:
            self._replies.add(request, position, failure)
        if read.done is not None:
            read.done(False)

    def _take_waiting(self, now: float) -> ReadRound:
        read = ReadRound(self, now, self._line_requests, self._queries)
        self._line_requests, self._queries = {}, []
        return read

    def _serve_round(self, read: ReadRound) -> None:
        now = self.port.clock()
        self._round_bytes = 0
        for cacher, pending in read.line_requests.items():
            route, capacity = pending.route, pending.capacity
            self._unconfirmed_fetches -= len(pending.fetches)
            if pending.number or pending.requests:  # Otherwise it has only postponed fetches.
                self._renew(cacher, route, capacity, pending.number, now)
                self.outbox.to_cacher(cacher, route).requests += pending.requests
            for (name, mode), number in pending.fetches.items():
                fetch = Fetch(cacher, route, capacity, name, mode, number)
                if self._round_bytes < ROUND_BYTES:
                    self.start_fetch(fetch)
                else:
                    self._postpone(fetch)
        first = next(iter(read.line_requests), None)
        if first in self._line_requests:  # cachers take turns
            self._line_requests[first] = self._line_requests.pop(first)
        queries = []
        for request, position in read.queries:
            if isinstance(query := request.operations[position], GetTtl | CheckCount | WatchKey):
                self._read_key(request, position, (query.cache, query.key))
            elif type(query) is CheckWatches:
                reached = self._watchers.check(request.client, query.count)
                self._replies.add(request, position, WatchesChecked(reached))
            else:
                queries.append((request, position))
        if queries:
            taken = self.backend.query(queries, now)
            self._queries += queries[taken:]

    def _postpone(self, fetch: Fetch) -> None:
        """Leave a fetch to the next round. Its cacher has had its lease and response."""
        pending = self._line_requests.get(fetch.cacher)
        if pending is None:
            pending = self._line_requests[fetch.cacher] = PendingLineRequests(fetch.route)
            pending.capacity = fetch.capacity
        key = (fetch.name, fetch.mode)
        if key not in pending.fetches:
            self._unconfirmed_fetches += 1
        pending.fetches[key] = max(pending.fetches.get(key, 0), fetch.number)

    def start_fetch(self, fetch: Fetch) -> None:
        name = fetch.name
        fault = self.backend.fault(name[0]) if self.backend.remote else None
        if fault and (self.is_writing(name) or self.is_writing((name[0], ""))):
            self.fill(fetch, failure=fault)
        else:
            self.writes.read_after_writes(fetch)

    def _read_key(self, request: Request, position: int, name: Name) -> None:
        """Fetch the line without granting it. If the fetch is dropped, the client resends."""
        if self.writes.blocked_fetches >= FETCHES_MAX:
            self._replies.add(request, position, TOO_MANY_READS)
            return
        reader = f"{request.client}/{request.sequences[position]}"  # A retry replaces its original.
        reply_to = (request, position)
        fetch = Fetch(
            reader, request.client, capacity=0, name=name, mode=SAMPLE, number=0, reply_to=reply_to
        )
        self.start_fetch(fetch)

    # Granting leases and lines

    def grants_leases(self) -> bool:
        """Leases must run out while the home is suspended or handing over."""
        return not self.closed and self.serving and self.outbox.leasing

    def renews_leases(self) -> bool:
        return self.grants_leases() and self.backend.ready

    def _renew(
        self, cacher: str, route: Route, capacity: int, number: int, now: float
    ) -> Holder | None:
        """Extend the cacher's lease, or remind it of what it must acknowledge first."""
        if not self.grants_leases():
            return None
        holder = self.directory.holder(cacher, route, capacity, now)
        if holder is None:
            return None
        grants = self.outbox.to_holder(holder)
        if self._extend_or_remind(holder, now):
            grants.leased = max(grants.leased, number)
        return holder

    def _extend_or_remind(self, holder: Holder, now: float) -> bool:
        """True if the holder may be told that its lease is extended."""
        self.holder_list.request(holder.name, now)
        if self.directory.extend_lease(holder, now):
            return True
        # Writes wait for it from now on. Otherwise it could miss another before each request.
        self.directory.renew_lease(holder, now)
        grants = self.outbox.to_holder(holder)
        if not grants.reminded:  # Once per turn, which may hold thousands of its writes.
            grants.reminded = True
            grants.owed.update((name, floor) for name, (_, floor) in holder.missed.items())
            grants.owed.update((name, floor) for name, (floor, _) in holder.owes.items())
        return False

    def _record_reader(self, fetch: Fetch, as_of: int) -> bool:
        """Record the cacher as a holder of the line. True if it is the only one."""
        directory, now = self.directory, self.port.clock()
        holder = directory.holders.get(fetch.cacher)
        if holder is None or holder.until <= now:
            holder = self._renew(fetch.cacher, fetch.route, fetch.capacity, fetch.number, now)
        if holder is None or not self.outbox.leasing:
            return False
        downgraded = directory.share(fetch.name, holder)
        if downgraded is not None:
            self.outbox.to_holder(downgraded).shared.append(fetch.name)
        exclusive = directory.record(holder, fetch.name, fetch.number, as_of, now)
        self.invalidations.trim(holder, now)
        return exclusive

    def _respond(self, write: Write, result: Result) -> None:
        operation = write.operation
        if type(operation) in (DecideSettings, DropSettings):
            self.backend.participant.finished(
                operation, None if type(result) is Failure else result
            )
            return
        near = type(operation) in (Set, Add, Cas) and operation.number
        if near and type(result) is Written and result.done and self.grants_leases():
            if write.write_back and write.write_back.capacity and not self.writes.contended:
                result = self._grant_ownership(write, write.write_back.capacity, result)
            elif not write.dirty:
                result = self._grant_to_writer(write, result)
        if near and isinstance(result, Written | Owned) and result.term:
            self.outbox.grant_line(write.request, write.position, result)
        else:
            self._replies.add(write.request, write.position, result)

    def _grant_ownership(self, write: Write, capacity: int, result: Written) -> Result:
        """As `_grant_to_writer`, and let the writer modify the line. It need not have a lease."""
        client, now = write.request.client, self.port.clock()
        holder = self.directory.holder(str(client), client, capacity, now)
        if holder is None or not self._extend_or_remind(holder, now):
            return result
        if not self._grant_to_writer(write, result).term:
            return result
        grant = Owned(result.version, self.term, holder.session)
        self.directory.owners[write.name] = Owner(holder, write.identity, grant)
        holder.may_write_back = True
        return grant

    def _grant_to_writer(self, write: Write, result: Written) -> Written:
        """Let the writer's near cache keep the value, if it is still the current one."""
        holder, now = self.directory.holders.get(str(write.request.client)), self.port.clock()
        row = self.backend.peek(write.name)
        if holder is None or row is None or row.version != result.version:
            return result
        if row.deadline_us:
            # The writer goes by its own TTL, which another client may have shortened since.
            left_us = row.deadline_us - self.port.real_time_us(self.group)
            if not 0 < write.operation.ttl_us * TTL_SHARE <= left_us:
                return result
        # The write proved leadership, by its commit or by a read round.
        if not self.directory.extend_lease(holder, now):
            return result
        self.holder_list.request(holder.name, now)
        self.directory.record(holder, write.name, write.operation.number, result.version, now)
        self.invalidations.trim(holder, now)
        return Written(True, result.version, self.term, holder.session, result.head)

    # Called by the backend

    def fill(
        self,
        fetch: Fetch,
        version: int = 0,
        value: bytes | None = None,
        ttl_us: int = -1,
        failure: Failure | None = None,
    ) -> None:
        """Answer a fetch. The defaults mean that the key is absent.

        After a `failure` of the store, the reader retries until its own timeout.
        """
        if fetch.reply_to is not None:
            request, position = fetch.reply_to
            result: Result = Ttl(version, ttl_us)
            if failure is not None:
                result = retry_later(failure)
            elif type(query := request.operations[position]) is CheckCount:
                result = counts.check(query.count, value, ttl_us, version)
            elif type(query) is WatchKey:
                result = self._watchers.on_read(request.client, query, version, value, ttl_us)
            self._replies.add(request, position, result)
            return
        self.counts["fetches"] += 1
        self._round_bytes += len(value or b"")
        as_of, mode = self.backend.latest_version(fetch.name[0]), fetch.mode
        number = fetch.number
        if failure is not None and isinstance(fetch.route, int):
            number, failure = 0, Failure(Code.NO_STORE, failure.text)  # The near cache retries.
        elif failure is not None:
            failure = retry_later(failure)  # The node's client retries.
        exclusive = failure is None and mode == LINEARIZABLE and self._record_reader(fetch, as_of)
        self.outbox.to_cacher(fetch.cacher, fetch.route).fills.append(
            Fill(*fetch.name, mode, number, as_of, version, value, ttl_us, exclusive, failure)
        )

    def written(self, writes: Sequence[Write], results: Sequence[Result]) -> None:
        """The writes were stored or refused."""
        if writes and not writes[0].request.client and type(writes[0].operation) is Set:
            self.backend.participant.copied(writes)
            return
        self.backend.written(writes)
        self.writes.applied(writes, results)

    def evicted(self, name: Name) -> None:
        self._memory.evictions += 1
        if self.backend.volatile.on_changed is not None and self.machine.is_volatile(name[0]):
            self.backend.volatile.on_changed(name)
        if name in self.directory.held:
            self.writes.invalidate(name)

    def revoke(self, name: Name) -> None:
        """Have all holders drop an unchanged line. Nothing waits for that."""
        for holder in list(self.directory.held.get(name, ())):
            if not holder.gone and name in holder.free:
                self.invalidations.revoke(holder, name, self.port.now())

    def reply(self, request: Request, position: int, result: Result) -> None:
        if isinstance(result, KeyList | Sized):
            self._listings.reply(request, position, result)
        else:
            self._replies.add(request, position, result)

    def read_barrier(self, done: Callable[[bool], None]) -> None:
        """Call `done(True)` once all committed entries are applied here, or `done(False)`."""
        self.port.read(self.group, ReadRound(self, self.port.now(), {}, [], done))

    def refuse_waiting(self, fault: Failure) -> None:
        """Have the reads that wait for the home to serve retried, and tell them the cause."""
        read = self._take_waiting(self.port.now())
        for cacher, pending in read.line_requests.items():
            self._unconfirmed_fetches -= len(pending.fetches)
            self.outbox.to_cacher(cacher, pending.route).requests += pending.requests
            for (name, mode), number in pending.fetches.items():
                fetch = Fetch(cacher, pending.route, pending.capacity, name, mode, number)
                self.fill(fetch, failure=fault)
        for request, position in read.queries:
            self._replies.add(request, position, retry_later(fault))

    def suspend(self) -> None:
        """Stop serving, and extend no lease, until every lease granted so far has expired."""
        self.serving = False
        self.serving_at = self.port.clock() + HOME_LEASE_S

    def pause(self, paused: bool) -> None:
        """Hold new writes back, or start those that were."""
        self.paused = paused
        if self.serving and not paused:
            self.writes.start_deferred()

    def has_holders(self) -> bool:
        return bool(self.directory.holders)

    def is_writing(self, name: Name) -> bool:
        return name in self.writes.batches

    # Called by the driver

    def deadline(self) -> float | None:
        due, listing = self._deadline(), min(self.takeover.due_at, self.holder_list.deadline())
        return listing if listing < (FOREVER if due is None else due) else due

    def _deadline(self) -> float | None:
        due = self.backend.deadline()
        if not self.backend.ready:
            return self.invalidations.deadline() if due is None else due
        own: float | None = self.serving_at
        if self.serving:
            is_behind = self._queries or self._line_requests
            own = self.port.now() if is_behind else self.invalidations.deadline()
            has_sessions = self.directory.holders or self.directory.lingering
            needs_sweep = has_sessions or self.holder_list.needs_sweeps()
            if needs_sweep and (own is None or self._sweep_at < own):
                own = self._sweep_at
        return own if due is None or (own is not None and own < due) else due

    def on_deadline(self) -> None:
        self.writes.invalidated(self.invalidations.on_deadline(self.port.now()))
        self.backend.on_deadline()

    def flush(self) -> None:
        """Start everything that arrived in this turn."""
        now = self.port.now()
        if now >= self.takeover.due_at:
            self.takeover.on_deadline()
        if not self.backend.ready:
            self.backend.prepare()
        elif self.serving or now >= self.serving_at:
            if not self.serving:
                self.serving, self.may_inherit = True, False
                self.directory.end_all()  # Their lines may be from before a suspension.
                self.takeover.end()
                self.holder_list.inherit(now)
                self.pause(self.paused)
            if now >= self._sweep_at:
                self._sweep_at = now + SWEEP_S
                self.holder_list.sweep(now)
                self.directory.end_idle(now)
            self.directory.sweep()
            if self._line_requests or self._queries:
                if self.port.clock() < self.until:
                    self._serve_round(self._take_waiting(now))
                else:
                    self.port.read(self.group, self._take_waiting(now))
            self.settle()
        if self.backend.remote or self.holder_list.waiting:
            self.settle()  # Writes that just finished may have unblocked more I/O.

    def is_idle(self) -> bool:
        """Whether only an event or `deadline` can give `flush` work."""
        return self.backend.ready and self.directory.is_swept()

    def settle(self) -> None:
        """Finish completed writes and send what has been batched."""
        if self.backend.remote:
            self.backend.send_tasks()
        if self._settling:
            return  # Re-entered by a proposal that failed at once; `advance` handles it.
        if self.writes.batches or self.writes.behind_reads:
            self._settling = True
            self.writes.advance()
            self._settling = False
        if self._listings.held:
            self._listings.advance()
        self.holder_list.flush(self.serving)
        self.outbox.flush()

    def close(self) -> None:
        """Leadership is lost: tell every waiting client to retry at the next home."""
        self.closed = True
        self.machine.on_evicted = None
        self.backend.close()
        self.backend.durable.fail_reads(LOST)
        self.writes.fail_all(LOST)
        self._listings.fail_all(LOST)
        if self.holder_list.waiting:
            self.holder_list.waiting.clear()
            self.outbox.flush()
        requests = [one for pending in self._line_requests.values() for one in pending.requests]
        for request, position in [*requests, *self._queries]:
            self._replies.add(request, position, LOST)
        self._line_requests.clear()
        self._queries.clear()

    def free(self) -> bool:
        """Free part of a closed home. True when done; it then handles only `refused`."""
        self.directory.end_all()
        if self.directory.sweep():
            return False
        # These refer back to the home, and a node must not leave that to the cycle collector.
        self.on_acks = self.on_confirmed = None
        del self.holder_list, self.takeover, self.outbox, self.invalidations
        del self.backend
        del self.writes
        return True

    def status(self) -> dict[str, Any]:
        return {
            "serving": self.serving,
            "busy": len(self.writes.batches),
            **self.directory.status(self.port.now()),
            "keys": self.machine.size() + self.backend.volatile.machine.size(),
            "bytes": self.machine.bytes + self.backend.volatile.machine.bytes,
            **self.counts,
            **self.writes.counts,
            **self.invalidations.counts,
        }

    def check(self) -> None:
        """Assert the invariants; the simulator calls it."""
        self.directory.check()
        self.invalidations.check()
        self.writes.check()
        self.backend.volatile.machine.check()
