"""Reads that any node can serve, with sticky routing and hedging.

A read with a `home` is tried there first. All others go to one node, so that its cache stays warm.
A read has no side effects, so a slow one is also sent to another node, and a node that is silent or
refuses reads is replaced. Each read completes once, within `timeout_s` of being sent.

Reads wait for room in their node's window. Their cost is estimated from recent values.

The tasks that one node's response wakes have their next misses at all nodes, so a busy near cache's
frames would get ever smaller. Its misses therefore wait until most reads in flight have returned.
"""

from __future__ import annotations

import random
from collections import defaultdict, deque
from collections.abc import Callable, Iterator, Sequence
from itertools import takewhile

from ....protocols.errors import OVERLOADED, STORE_FAULT, Code
from ....protocols.load import BYTES_PER_COST, ITEMS_PER_COST
from ....protocols.mesi.messages import Entries, Entry, Get, GetMany, Read, ReadMany
from ....protocols.plugin import Failure, Result
from ...errors import CLOSED, Busy, CoterieError, Unavailable
from ..core import Core
from ..needs import Need, due_at
from ..policy import LONG_AGO, NEVER, NODE_READ, RetryTimer
from ..records import DONE, SENT, Call
from ..window import SLOW_S, Window, WindowSizes, held_too_long, worth_resending
from .homes import HomeMap
from .pacing import BUSY_CALLS, MISS_HOLD_S, MISSES_PER_READ

READS_MAX = 65_536
"""Reads in flight beyond this number raise `Busy`."""

HEDGE_S = 0.5
"""A read with no response after this long is also sent to another node."""

SLOW_NODE_S = 1.5
"""A query for one node waits this long, unless that node was silent before."""

CHECK_S = 0.1
BATCH = 1_000


class ReadRequest(Call, eq=False, kw_only=True):
    """A cache read. If `name` is set, the near cache serves that line; otherwise a node does.
    `node` pins the read to one endpoint, with no failover. `home` is where a `Get` or `GetMany`
    goes."""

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


class _Lane:
    """The reads for one node. Those that any node may serve have a lane of their own."""

    def __init__(self, sizes: WindowSizes) -> None:
        self.window = Window(sizes)
        self.unsent: deque[ReadRequest] = deque()
        self.in_flight = 0
        """The cost of the open reads."""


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
        self._open: dict[int, ReadRequest] = {}
        """By sequence number, oldest first."""
        self._lanes: defaultdict[str, _Lane] = defaultdict(lambda: _Lane(core.window_sizes))
        self._unsent = 0
        """The number of reads that wait in all lanes."""
        self._hold_until: float | None = None
        """Set while all unsent reads may wait."""
        self._value_bytes = 4 * BYTES_PER_COST
        """A moving average. It starts high, because the first values may be large."""
        self._progress_at = LONG_AGO
        """When a read last got its result."""
        self._retries: list[ReadRequest] = []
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
        call.submitted_at = now
        call.lane_key = call.home or call.node
        self._lanes[call.lane_key].unsent.append(call)
        self._unsent += 1

    def pending(self) -> int:
        return len(self._open) + self._unsent

    def oldest_at(self) -> float:
        """When the oldest read in flight was submitted."""
        return next(iter(self._open.values())).submitted_at if self._open else NEVER

    def endpoint_for(self, call: ReadRequest) -> str | None:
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
        by_node: defaultdict[str, list[ReadRequest]] = defaultdict(list)
        for lane in self._lanes.values():
            if lane.unsent:
                for call in self._admit(lane):
                    by_node[call.home or call.node or self._node].append(call)
        self.homes.search(now)
        for node, share in by_node.items():
            self._send(node, share, now)
        self._check_at = min(self._check_at, now + CHECK_S)

    def _admit(self, lane: _Lane) -> list[ReadRequest]:
        """Open and return the reads that fit into the lane's window."""
        admitted = []
        while lane.unsent and lane.in_flight < lane.window.size:
            call = lane.unsent.popleft()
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
            sequences = [call.sequence for call in part]
            self._core.query_node(node, self._plugin, sequences, [call.operation for call in part])

    def _on_response(
        self, endpoint: str, sequences: Sequence[int], results: Sequence[Result], now: float
    ) -> None:
        if endpoint == self._node:
            self._last_contact_at = now
        opened, complete = self._open, self._core.complete
        if results and (first := opened.get(sequences[0])) is not None:
            self._observe(first, results, now)
        for sequence, result in zip(sequences, results, strict=True):
            call = opened.get(sequence)
            if call is None:
                self.on_other_response(sequence, result)
                continue
            if type(result) is Failure and OVERLOADED in result.detail and not call.node:
                self._close(call)
                if call.submitted_at <= now - self._timeout_s:
                    complete(call, result)
                else:
                    call.cause = result.text
                    self._lanes[call.lane_key].unsent.appendleft(
                        call
                    )  # for a new estimate of its cost
                    self._unsent += 1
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
                _detach_from_home(call)
                self._retries.append(call)
                self._retry_timer.advance(NODE_READ, self._random, now)
            else:
                del opened[sequence]
                self._lanes[call.lane_key].in_flight -= call.cost
                self._progress_at = now
                complete(call, result)

    def _observe(self, call: ReadRequest, results: Sequence[Result], now: float) -> None:
        """Learn from the first result of a response frame, which is that of `call`."""
        sample: object = results[0]
        if type(sample) is Entries and sample.entries:
            sample = sample.entries[0]
        if type(sample) is Entry:
            self._value_bytes = (self._value_bytes + len(sample.value)) // 2
        lane = self._lanes[call.lane_key]
        if lane.unsent:
            slow_s = self._core.nodes.allow_for_latency(SLOW_S)
            lane.window.on_response(call.cost * len(results), call.sent_at, slow_s, now)

    def _close(self, call: ReadRequest) -> None:
        if self._open.pop(call.sequence, None) is not None:
            self._lanes[call.lane_key].in_flight -= call.cost

    def cancel(self, call: ReadRequest) -> None:
        call.state = DONE
        self._close(call)

    def _needs(self, timeout_s: float, now: float) -> Iterator[Need]:
        """Any node may serve a read that has been hedged."""
        late = takewhile(lambda call: call.submitted_at <= now - HEDGE_S, self._open.values())
        yield None, due_at((call for call in late if not call.node), timeout_s, now)

    def deadline(self) -> float | None:
        at = min(self._retry_timer.at, self._check_at, self._hold_until or NEVER)
        return at if at < NEVER else None

    def on_deadline(self, now: float) -> None:
        if self._retry_timer.expire(now):
            calls, self._retries = self._retries, []
            if self._node is not None:
                open_still = [call for call in calls if call.sequence in self._open]
                self._send(self._node, open_still, now)
        if now >= self._check_at:
            self._check(now)

    def _check(self, now: float) -> None:
        """Fail reads that timed out and hedge slow ones."""
        self._fail_timed_out(now)
        for lane in list(self._lanes.values()):
            self._fail_held(lane, now)
        self._check_at = now + CHECK_S if self._open else NEVER
        late = [c for c in self._open.values() if not c.node and c.sent_at <= now - HEDGE_S]
        by_node: defaultdict[str, list[ReadRequest]] = defaultdict(list)
        for call in late:
            assert self._node is not None
            by_node[call.home or self._node].append(call)
        nodes = self._core.nodes
        for node, calls in by_node.items():
            is_silent = nodes.responded_at.get(node, LONG_AGO) <= now - HEDGE_S
            lost_before = now if is_silent else nodes.reconnected_at.get(node, LONG_AGO)
            if hedged := worth_resending(calls, lost_before, now):
                self._hedge(node, hedged, now)

    def _hedge(self, slow: str, calls: Sequence[ReadRequest], now: float) -> None:
        self.homes.forget(slow)
        for call in (*calls, *self._lanes[slow].unsent):
            if call.home == slow:
                _detach_from_home(call)
        self._core.probe()  # notices a replaced cluster
        other = self._other_node(slow)
        if slow == self._node and self._last_contact_at <= now - HEDGE_S:
            self._node, self._last_contact_at = other, now
        self._send(other, calls, now)

    def _fail_timed_out(self, now: float) -> None:
        for call in list(self._open.values()):
            if call.submitted_at > now - HEDGE_S:
                break
            if call.submitted_at <= self._core.pauses.before(now, self._wait_s(call)):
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
        is_silent = self._progress_at <= limit
        too_old = limit if is_silent else limit - self._timeout_s
        for call in list(takewhile(lambda one: one.submitted_at <= too_old, lane.unsent)):
            if call.state == DONE:
                continue
            if is_silent:
                self._fail_unanswered(call, now)
            elif not call.batched:
                self._core.complete(call, held_too_long(now - call.submitted_at))

    def _fail_unanswered(self, call: ReadRequest, now: float) -> None:
        text = self._core.nodes.silence(now - call.submitted_at, call.submitted_at, "answer")
        self._core.complete(call, Unavailable(call.cause or text))

    def _other_node(self, slow: str) -> str:
        """Pick another known node, or a configured one if there is none."""
        others = [node for node in self._core.nodes.distinct() if node != slow]
        return self._random.choice(others or self._endpoints)

    def close(self) -> None:
        """Fail all pending reads."""
        calls = list(self._open.values())
        for lane in self._lanes.values():
            calls += [call for call in lane.unsent if call.state != DONE]
        self._open.clear()
        self._lanes.clear()
        self._unsent = 0
        self._hold_until = None
        self._retry_timer.reset()
        self._check_at = NEVER
        for call in calls:
            self._core.complete(call, CoterieError(CLOSED))


def _detach_from_home(call: ReadRequest) -> None:
    """Turn a read at a home into one that any node of any version serves."""
    get, call.home = call.operation, ""
    if type(get) is Get:
        call.operation = Read(get.cache, get.key, get.bounded)
    elif type(get) is GetMany:
        call.operation = ReadMany(get.cache, get.keys, get.bounded)
