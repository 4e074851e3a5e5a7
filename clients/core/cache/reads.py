"""Reads that any node can serve, with sticky routing and hedging.

A read with a `home` is tried there first. All others go to one node, so that its cache stays warm.
A read has no side effects, so a slow one is also sent to another node, and a node that is silent or
refuses reads is replaced. Each read completes once, within `timeout_s` of being sent. But a read
that only waits in a full link is neither repeated nor timed out (`../sending/links.py`).

Another node would have to fetch each key from the same home, at several times the cost. So a read
stays at its home while that node answers and leads. A `GetMany` that must leave it ends with all
its keys omitted, and its caller routes them anew. After a refusal for overload, a node's reads
pause.

Reads wait for room in their node's window. Their cost is estimated from recent values. A read that
is given up keeps its room, because its response still takes the link. While callers give up
before their reads have room, the newest go first: the oldest would be given up in the link.

The tasks that one node's response wakes have their next misses at all nodes, so a busy near cache's
frames would get ever smaller. Its misses therefore wait until most reads in flight have returned.
"""

from __future__ import annotations

import random
from collections import defaultdict, deque
from collections.abc import Callable, Iterator, Sequence
from itertools import takewhile

from ....protocols.common.load import BYTES_PER_COST, ITEMS_PER_COST, value_bytes
from ....protocols.common.resends import SERVICE_S
from ....protocols.errors import OVERLOADED, STORE_FAULT, Code
from ....protocols.mesi.messages import Entries, Entry, Get, GetMany, Read
from ....protocols.plugin import Failure, Result
from ...errors import CLOSED, Busy, CoterieError, Unavailable
from ..core import Core
from ..locating.needs import Need, due_at
from ..policy import LONG_AGO, NEVER, NODE_READ, OVERLOADED_READ, RESEND_S, SUSPECT_S, RetryTimer
from ..records import DONE, SENT, UNSENT, Call
from ..sending.window import SLOW_S, Window, WindowSizes, held_too_long
from .homes import HomeMap
from .pacing import BUSY_CALLS, MISS_HOLD_S, MISSES_PER_READ

READS_MAX = 65_536
"""Reads in flight beyond this number raise `Busy`."""

HEDGE_S = 0.5
"""A read with no response after this long is also sent to another node."""

STARVED_S = 4 * HEDGE_S
"""In a full link, TCP can leave one connection without a byte for this long."""

SLOW_NODE_S = 1.5
"""A query for one node waits this long, unless that node was silent before."""

INDIRECT_READS = 256
"""After a large value that was slow, so many responses go through the core. A thread that reads
directly gives up early, and the next such value would cross the link twice."""

LARGE_BYTES = 4 * BYTES_PER_COST
CHECK_S = 0.1
BATCH = 1_000


class ReadRequest(Call, eq=False, kw_only=True):
    """A cache read. If `name` is set, the near cache serves that line; otherwise a node does.
    `node` pins the read to one endpoint, with no failover. `home` is where a `Get` or `GetMany`
    goes. A read that continues another one's timeout has that one's `submitted_at`."""

    is_node_read = True

    plugin: str = "mesi"
    name: tuple[str, str] | None = None
    bounded: bool = False
    node: str = ""
    home: str = ""
    may_bypass: bool = False
    """A busy near cache may read a cold line at its home without caching it."""
    lane_key: str = ""
    """The `home` or `node` that it was submitted with. A hedged read stays in its lane."""
    sent_to: str = ""
    is_hedged: bool = False


class _Lane:
    """The reads for one node. Those that any node may serve have a lane of their own."""

    def __init__(self, sizes: WindowSizes) -> None:
        self.window = Window(sizes)
        self.unsent: deque[ReadRequest] = deque()
        self.in_flight = 0
        """The cost of the open reads."""
        self.gave_up_at, self.patience_s = LONG_AGO, 0.0
        """When a caller last gave up an unsent read, and how long it had waited."""
        self.pause = RetryTimer()
        """Runs from a refusal for overload, and ends early if another read gets its result."""

    def take_next(self, now: float) -> ReadRequest:
        if now - self.gave_up_at < self.patience_s:
            oldest = self.unsent[0]
            is_patient = now - oldest.submitted_at > self.patience_s + SLOW_S
            if oldest.state != DONE and not is_patient:
                return self.unsent.pop()
        return self.unsent.popleft()


class NodeReads:
    """One plugin's reads. The plugin calls `flush`, `on_deadline` and `close`."""

    def __init__(
        self,
        core: Core,
        plugin: str,
        endpoints: Sequence[str],
        source: random.Random,
        timeout_s: float,
    ) -> None:
        self.homes = HomeMap(core)
        self.on_other_response: Callable[[int, Result], None] = lambda sequence, result: None
        """Gets the responses that belong to no pending read."""
        self._core = core
        self._plugin = plugin
        self._endpoints = tuple(endpoints)
        self._random = source
        self._timeout_s = timeout_s
        self._node: str | None = None
        self._last_contact_at = LONG_AGO
        self._served_at: dict[str, float] = {}
        """When each node last responded to a read."""
        self._open: dict[int, ReadRequest] = {}
        """By sequence number, oldest first."""
        self._given_up: dict[int, ReadRequest] = {}
        self._lanes: defaultdict[str, _Lane] = defaultdict(lambda: _Lane(core.window_sizes))
        self._unsent = 0
        """The number of reads that wait in all lanes."""
        self._hold_until: float | None = None
        """Set while all unsent reads may wait."""
        self._indirect_reads = 0
        self._value_bytes = LARGE_BYTES
        """A moving average. It starts high, because the first values may be large."""
        self._progress_at = LONG_AGO
        """When a read last got its result."""
        self._retries: dict[int, ReadRequest] = {}
        self._retry_timer = RetryTimer()
        self._check_at = NEVER
        core.handle_node_responses(plugin, self._on_response)
        core.needs.sources.append(self._needs)

    def submit(self, call: ReadRequest, now: float, may_wait: bool = False) -> None:
        """Queue a read for the next `flush`, or if it `may_wait`, a later one. Raises `Busy`."""
        if len(self._open) + self._unsent >= READS_MAX:
            raise Busy(f"{READS_MAX} reads are in flight; wait for some to complete")
        if not may_wait:
            self._hold_until = None
        elif not self._unsent:
            self._hold_until = now + MISS_HOLD_S
        call.submitted_at = call.submitted_at or now
        call.lane_key = call.home or call.node
        self._lanes[call.lane_key].unsent.append(call)
        self._unsent += 1

    def pending(self) -> int:
        return len(self._open) + self._unsent

    def oldest_at(self) -> float:
        """When the oldest read in flight was submitted."""
        return next(iter(self._open.values())).submitted_at if self._open else NEVER

    def endpoint_for(self, call: ReadRequest) -> str | None:
        if self._indirect_reads > 0:
            return None
        if call.home:
            return call.home
        return self._node if self.homes.settled and not call.node else None

    def flush(self, now: float) -> None:
        if self._hold_until is not None:
            is_small = self._unsent < MISSES_PER_READ * len(self._open)
            if is_small and len(self._open) >= BUSY_CALLS and now < self._hold_until:
                return
            self._hold_until = None
        if not self._unsent:
            return
        if self._node is None:
            self._node = self._random.choice(self._endpoints)
            self._last_contact_at = now
        elif self._node in self._core.nodes.disconnected:
            self._node, self._last_contact_at = self._other_node(self._node), now
        by_node: defaultdict[str, list[ReadRequest]] = defaultdict(list)
        for lane in self._lanes.values():
            if lane.unsent and lane.pause.at == NEVER:
                for call in self._admit(lane, now):
                    by_node[call.home or call.node or self._node].append(call)
        self.homes.search(now)
        for node, share in by_node.items():
            self._send(node, share, now)
        self._check_at = min(self._check_at, now + CHECK_S)

    def _admit(self, lane: _Lane, now: float) -> list[ReadRequest]:
        """Open and return the reads that fit into the lane's window."""
        admitted = []
        while lane.unsent and lane.in_flight < lane.window.size:
            call = lane.take_next(now)
            self._unsent -= 1
            if call.state == DONE:
                continue
            keys = len(getattr(call.operation, "keys", ())) or 1
            # A node's cache may have to fetch each key, which costs as much as a write.
            call.cost = 1 + keys // ITEMS_PER_COST if call.home else keys
            call.cost += keys * self._value_bytes // BYTES_PER_COST
            lane.in_flight += call.cost
            # Its first wait for room was no silence. A refused read keeps its timeout.
            if not call.sequence and call.submitted_at < self._progress_at:
                call.submitted_at = self._progress_at
            call.sequence = self._core.new_sequence()
            self._open[call.sequence] = call
            admitted.append(call)
        return admitted

    def _send(self, node: str, calls: Sequence[ReadRequest], now: float) -> None:
        for start in range(0, len(calls), BATCH):
            part = calls[start : start + BATCH]
            for call in part:
                call.state = SENT
                call.sent_at = now
                call.sent_to = node
            sequences = [call.sequence for call in part]
            self._core.query_node(node, self._plugin, sequences, [call.operation for call in part])

    def _on_response(
        self, endpoint: str, sequences: Sequence[int], results: Sequence[Result], now: float
    ) -> None:
        if endpoint == self._node:
            self._last_contact_at = now
        self._served_at[endpoint] = now
        opened, complete = self._open, self._core.complete
        if results and (first := opened.get(sequences[0]) or self._given_up.get(sequences[0])):
            self._observe(first, results, now)
        leaving = []
        for sequence, result in zip(sequences, results, strict=True):
            call = opened.get(sequence)
            if call is None:
                self._free_given_up(sequence)
                self.on_other_response(sequence, result)
                continue
            if type(result) is Failure and OVERLOADED in result.detail and not call.node:
                self._on_overloaded(call, result, now)
            elif type(result) is Failure and result.code in NODE_READ.codes and not call.node:
                if result.code is not Code.BUSY:
                    self.homes.forget(endpoint)
                    if endpoint == self._node and not call.home:
                        self._node, self._last_contact_at = self._other_node(endpoint), now
                elif STORE_FAULT in result.detail:
                    call.cause = result.text
                    self._lanes[
                        call.lane_key
                    ].in_flight -= call.cost  # others may not need the store
                    call.cost = 0
                if call.home:
                    leaving.append(call)
                if endpoint == call.sent_to:  # Otherwise a later copy is on its way.
                    self._retries[sequence] = call
                self._retry_timer.advance(NODE_READ, self._random, now)
            else:
                del opened[sequence]
                lane = self._lanes[call.lane_key]
                lane.in_flight -= call.cost
                if lane.pause.attempts:
                    lane.pause.reset()
                self._progress_at = now
                complete(call, result)
        self._leave_home(leaving)
        if any(call.completed for call in leaving):
            self._core.probe()  # Their callers need the homes now.

    def _on_overloaded(self, call: ReadRequest, refusal: Failure, now: float) -> None:
        self._close(call)
        if self._core.links.is_any_full(now):  # The refusal has waited behind values.
            call.submitted_at, call.sequence = now, 0
        if call.submitted_at <= now - self._timeout_s:
            self._core.complete(call, refusal)
            return
        call.cause, call.overloaded = refusal.text, True
        lane = self._lanes[call.lane_key]
        lane.pause.start(OVERLOADED_READ, self._random, now)
        lane.unsent.appendleft(call)  # for a new estimate of its cost
        self._unsent += 1

    def _leave_home(self, calls: Sequence[ReadRequest]) -> None:
        """Turn each `Get` into a read that any node serves, and end each `GetMany`."""
        for call in calls:
            get, call.home = call.operation, ""
            if type(get) is Get:
                call.operation = Read(get.cache, get.key, get.bounded)
            elif type(get) is GetMany and call.state != DONE:
                call.state = DONE
                self._close(call)
                self._core.complete(call, Entries((None,) * len(get.keys)))

    def _observe(self, call: ReadRequest, results: Sequence[Result], now: float) -> None:
        """Learn from the first result of a response frame, which is that of `call`."""
        sample: object = results[0]
        if type(sample) is Entries and sample.entries:
            sample = sample.entries[0]
        self._indirect_reads -= 1
        if now - call.sent_at > SERVICE_S and value_bytes(results[:1]) > LARGE_BYTES:
            self._indirect_reads = INDIRECT_READS
        if type(sample) is Entry:
            self._value_bytes = (self._value_bytes + len(sample.value)) // 2
        lane = self._lanes[call.lane_key]
        if call.state == DONE and now - call.sent_at > self._core.nodes.allow_for_latency(SLOW_S):
            lane.window.halve(now)  # It took the link in vain, and those behind it will too.
        elif lane.unsent:
            slow_s = self._core.nodes.allow_for_latency(SLOW_S)
            lane.window.on_response(call.cost * len(results), call.sent_at, slow_s, now)

    def _close(self, call: ReadRequest) -> None:
        if self._open.pop(call.sequence, None) is not None:
            self._lanes[call.lane_key].in_flight -= call.cost

    def cancel(self, call: ReadRequest, now: float) -> None:
        if call.state == UNSENT and call.submitted_at:  # not if `submit` refused it
            lane = self._lanes[call.lane_key]
            lane.gave_up_at, lane.patience_s = now, now - call.submitted_at
        call.state = DONE
        if self._open.pop(call.sequence, None) is not None:
            self._given_up[call.sequence] = call

    def _free_given_up(self, sequence: int) -> None:
        if (call := self._given_up.pop(sequence, None)) is not None:
            self._lanes[call.lane_key].in_flight -= call.cost

    def _needs(self, timeout_s: float, now: float) -> Iterator[Need]:
        """Any node may serve a read that has been hedged."""
        late = takewhile(lambda call: call.submitted_at <= now - HEDGE_S, self._open.values())
        yield None, due_at((call for call in late if not call.node), timeout_s, now)

    def deadline(self) -> float | None:
        at = min(self._retry_timer.at, self._check_at, self._hold_until or NEVER)
        if self._unsent:
            at = min(at, *[lane.pause.at for lane in self._lanes.values()])
        return at if at < NEVER else None

    def on_deadline(self, now: float) -> None:
        for lane in self._lanes.values():
            lane.pause.expire(now)
        if self._retry_timer.expire(now):
            calls, self._retries = self._retries, {}
            if self._node is not None:
                open_still = [call for call in calls.values() if call.sequence in self._open]
                self._send(self._node, open_still, now)
        if now >= self._check_at:
            self._check(now)

    def _check(self, now: float) -> None:
        """Fail reads that timed out and hedge slow ones."""
        self._fail_timed_out(now)
        for lane in list(self._lanes.values()):
            self._fail_held(lane, now)
        by_node: defaultdict[str, list[ReadRequest]] = defaultdict(list)
        for call in (*self._open.values(), *self._given_up.values()):
            if call.sent_at <= now - SUSPECT_S:
                by_node[call.sent_to].append(call)
        for node, calls in by_node.items():
            self._check_node(node, calls, now)
        self._check_at = now + CHECK_S if self._open or self._given_up else NEVER

    def _check_node(self, node: str, calls: list[ReadRequest], now: float) -> None:
        nodes, links = self._core.nodes, self._core.links
        links.watch(node, now)
        silent_s = now - max(nodes.responded_at.get(node, LONG_AGO), links.flowed_at(node))
        others = [other for other in nodes.distinct() if other != node]
        if silent_s >= SUSPECT_S:
            for other in others:
                links.watch(other, now)
        is_silent = silent_s >= (STARVED_S if links.is_any_full(now) else HEDGE_S)
        late = []
        for call in calls:
            if call.sent_at > now - HEDGE_S:
                continue
            if call.state != DONE and not call.node:
                late.append(call)
            elif is_silent or not links.may_hold(node, call.sent_at):
                self._free_given_up(call.sequence)
        if not is_silent:
            late = self._keep_at_home(node, late, others, now)
        if others and not any(call.is_hedged for call in late) and links.may_guess(late, now):
            hedged = late
        elif others and is_silent:
            # If the others are silent too, the fault is in the client's own link.
            since = max([call.sent_at for call in late], default=now)
            others = [other for other in others if links.has_answered(other, since)]
            hedged = late if others else []
        else:
            hedged = self._stuck_at(node, late, now)
        if hedged:
            if is_silent or any(call.home for call in hedged):
                self.homes.forget(node)
                self._leave_home(
                    [c for c in (*hedged, *self._lanes[node].unsent) if c.home == node]
                )
            self._hedge(node, self._choose(others), hedged, now)

    def _keep_at_home(
        self, node: str, late: list[ReadRequest], others: list[str], now: float
    ) -> list[ReadRequest]:
        """Repeat the lost reads of a home that answers. Return the reads that may go elsewhere."""
        staying: list[ReadRequest] = []
        free: list[ReadRequest] = []
        for call in late:
            stays = call.home and not self.homes.has_moved(call.operation, node)
            (staying if stays else free).append(call)
        if staying:
            for other in others:  # If the home is cut off from them, one reports its partitions.
                self._core.links.watch(other, now)
            overdue = [call for call in staying if call.sent_at <= now - RESEND_S]
            self._send(node, self._core.links.to_resend(node, overdue, now), now)
        return free

    def _stuck_at(self, node: str, late: list[ReadRequest], now: float) -> list[ReadRequest]:
        """The reads to repeat although their node responds. One that serves no read at all may be
        cut off from its peers. To leave it is a failover, which needs no budget."""
        links = self._core.links
        stuck = [call for call in late if not links.may_hold(node, call.sent_at)]
        if self._served_at.get(node, LONG_AGO) > now - HEDGE_S:
            return links.within_budget(node, stuck, now)
        first = [call for call in stuck if not call.is_hedged]
        return first + links.within_budget(node, [call for call in stuck if call.is_hedged], now)

    def _hedge(self, slow: str, other: str, calls: Sequence[ReadRequest], now: float) -> None:
        for call in calls:
            call.is_hedged = True
        self._core.probe()  # notices a replaced cluster
        if slow == self._node and self._last_contact_at <= now - HEDGE_S:
            self._node, self._last_contact_at = other, now
        self._send(other, [call for call in calls if call.state != DONE], now)

    def _fail_timed_out(self, now: float) -> None:
        links = self._core.links
        for call in list(self._open.values()):
            if call.submitted_at > now - HEDGE_S:
                break
            limit = self._core.pauses.before(now, self._wait_s(call))
            if call.submitted_at <= limit and not links.is_carrying(call.sent_to, call, limit, now):
                self._close(call)
                self._fail_unanswered(call, now)

    def _wait_s(self, call: ReadRequest) -> float:
        if not call.node:
            return self._timeout_s
        responded_at = self._core.nodes.responded_at.get(call.node, LONG_AGO)
        return SLOW_NODE_S if responded_at > call.submitted_at - SLOW_NODE_S else HEDGE_S

    def _fail_held(self, lane: _Lane, now: float) -> None:
        """Fail reads that wait for room after the timeout, or twice that while others succeed."""
        limit = self._core.pauses.before(now, self._timeout_s)
        is_silent = self._progress_at <= limit and not self._is_arriving(limit, now)
        too_old = limit if is_silent else limit - self._timeout_s
        for call in list(takewhile(lambda one: one.submitted_at <= too_old, lane.unsent)):
            if call.state == DONE:
                continue
            if is_silent and call.overloaded:
                call.state = DONE
                self._core.complete(call, Busy(call.cause))
            elif is_silent:
                self._fail_unanswered(call, now)
            elif not call.batched:
                self._core.complete(call, held_too_long(now - call.submitted_at))

    def _is_arriving(self, since: float, now: float) -> bool:
        sent = (*self._open.values(), *self._given_up.values())
        return any(self._core.links.is_carrying(call.sent_to, call, since, now) for call in sent)

    def _fail_unanswered(self, call: ReadRequest, now: float) -> None:
        text = self._core.nodes.silence(now - call.submitted_at, call.submitted_at, "answer")
        self._core.complete(call, Unavailable(call.cause or text))

    def _other_node(self, slow: str) -> str:
        return self._choose([node for node in self._core.nodes.distinct() if node != slow])

    def _choose(self, nodes: Sequence[str]) -> str:
        """Pick one that responds if possible, or a configured one if `nodes` is empty."""
        return self._random.choice(self._core.nodes.responsive(nodes) or nodes or self._endpoints)

    def close(self) -> None:
        """Fail all pending reads."""
        calls = list(self._open.values())
        for lane in self._lanes.values():
            calls += [call for call in lane.unsent if call.state != DONE]
        self._open.clear()
        self._given_up.clear()
        self._lanes.clear()
        self._unsent = 0
        self._hold_until = None
        self._retry_timer.reset()
        self._check_at = NEVER
        for call in calls:
            self._core.complete(call, CoterieError(CLOSED))
