"""A client process of `coterie bench crowd`.

A `LightClient` sends what a quiet client of the library sends, and at the same times. It has no
other feature, and so costs a tenth as much.
"""

from __future__ import annotations

import asyncio
import contextlib
import gc
import os
import random
import time
from collections.abc import Callable
from functools import partial

import msgspec
import uvloop

from ...bus.bundle import unbundle
from ...bus.codec import NotificationFrame, ResponseFrame
from ...bus.liveness import failover
from ...bus.relay.messages import HELLO
from ...bus.routes import named_route
from ...clients.core.control.sessions import LOST_AFTER, QUIET_RENEWAL, REPEAT, REPEAT_DISCONNECTED
from ...clients.core.core import KINDS
from ...clients.core.locating.leader_watch import RENEW_S
from ...clients.core.policy import LEADER_SEARCH, NEVER, NOT_AFTER_US, QUIET_MAX_S, next_keepalive
from ...clients.core.queues.flow_control import REFRESH
from ...clients.runtime.wire_codec import codec_for
from ...nodes.system import raise_descriptor_limit
from ...protocols.common.scopes import DELEGATED
from ...protocols.lock.messages import Acquire, Granted
from ...protocols.placement.ring import partition_of
from ...protocols.plugin import CONTROL, GroupId, Message
from ...protocols.queue.messages import PARKED_TTL_S, ConsumerCredit, CreditUpdated, ParkConsumers
from ...protocols.session import messages as session
from ...protocols.session.batching import LINGER_MAX_S
from ..harness.loops import Load
from ..harness.worker import Parent
from ..harness.zmtp import Dealer
from .fleet_load import SESSION_TTL_S, Stopwatch

JOINING = 32
"""Clients of one process that connect at the same time."""

TICK_S = 0.02
"""The resolution of the clients' timers."""

RESPONSE_S = 30.0
"""A client that is starting waits this long for each response."""

OnResult = Callable[[Message], None]


class CrowdLoad(Load, frozen=True, kw_only=True):
    """`tasks` is the number of clients. `name` is that of the queue, which must exist."""

    name: str


class CrowdResult(msgspec.Struct):
    """`least_left_s`: how close any client came to giving up its session. `first_lost_at`: the
    monotonic time at which the first one did."""

    quiet_cores: float
    lost_locks: int
    least_left_s: float
    first_lost_at: float


class Timers:
    """One timer of the loop serves all callbacks of a tick."""

    def __init__(self) -> None:
        self._by_tick: dict[int, list[Callable[[], None]]] = {}

    def add(self, at: float, callback: Callable[[], None]) -> None:
        tick = int(at / TICK_S) + 1
        if tick not in self._by_tick:
            self._by_tick[tick] = []
            # The loop rounds to milliseconds, and may be early by one.
            delay_s = tick * TICK_S - time.monotonic() + 0.001
            asyncio.get_running_loop().call_later(delay_s, self._fire, tick)
        self._by_tick[tick].append(callback)

    def _fire(self, tick: int) -> None:
        for callback in self._by_tick.pop(tick):
            callback()


class LightClient:
    """Holds a lock and waits on an empty queue. A connection that closes stays closed."""

    def __init__(self, load: CrowdLoad, number: int, timers: Timers) -> None:
        self._load = load
        self._timers = timers
        self._name = f"{load.name}/{number}"
        self._id = random.randrange(1, DELEGATED)
        self._offset_s = random.uniform(0, QUIET_MAX_S)  # as if it had a host of its own
        self._codec = codec_for([])
        self._loop = asyncio.get_running_loop()
        self._dealers: dict[str, Dealer] = {}
        self._by_node: dict[str, Dealer] = {}
        self._outgoing: dict[Dealer, list[bytes]] = {}
        self._handlers: dict[int, OnResult] = {}
        self._leaders: dict[GroupId, tuple[int, Dealer]] = {}
        """The term and connection of the leaders of group 0 and of the queue's partition."""
        self._cluster = self._sequence = self._session = self._partition = self._log_time_us = 0
        self._confirmed_at = self._renewed_at = self._parked_at = self._watched_at = 0.0
        self._attempted_at = NEVER
        """While the leader owes a response: since when, or when the last failover attempt was."""
        self._has_probed = False
        self._candidates: set[asyncio.Task[None]] = set()
        self._parked_s = PARKED_TTL_S
        self._is_started = self._is_searching = False
        self._least_left_s = SESSION_TTL_S

    def least_left_s(self) -> float:
        """0 or less if the session was lost."""
        left_s = self._confirmed_at + LOST_AFTER * SESSION_TTL_S - self._now()
        return min(self._least_left_s, left_s)

    def lost_at(self) -> float:
        """The monotonic time at which the session is lost, unless it is renewed before."""
        return self._confirmed_at + LOST_AFTER * SESSION_TTL_S - self._offset_s

    async def start(self) -> None:
        for endpoint in self._load.endpoints:
            on_part = partial(self._on_part, endpoint)
            self._dealers[endpoint] = await Dealer.connect(
                endpoint, named_route(self._name), on_part
            )
        for dealer in self._dealers.values():
            self._on_located(dealer, await self._call(dealer, "session", session.WatchLeaders()))
        self._watched_at = self._confirmed_at = self._renewed_at = self._now()
        leader = self._leaders[CONTROL][1]
        opening = session.OpenSession(1, int(SESSION_TTL_S * 1e6), self._name)
        opened = await self._call(leader, "session", opening)
        if not isinstance(opened, session.SessionOpened):
            raise RuntimeError(f"{self._name} got no session: {opened}")
        self._session = opened.session
        granted = await self._call(leader, "lock", Acquire(self._name))
        if not isinstance(granted, Granted):
            raise RuntimeError(f"{self._name} got no lock: {granted}")
        self._is_started = True
        self._park(self._now())
        self._on_timer()

    def _now(self) -> float:
        return time.monotonic() + self._offset_s

    # Requests

    async def _call(self, dealer: Dealer, plugin: str, operation: Message) -> Message:
        result: asyncio.Future[Message] = self._loop.create_future()
        self._request(dealer, plugin, CONTROL, operation, result.set_result)
        self._send()
        return await asyncio.wait_for(result, RESPONSE_S)

    def _request(
        self, dealer: Dealer, plugin: str, group: GroupId, operation: Message, on_result: OnResult
    ) -> None:
        self._sequence += 1
        self._handlers[self._sequence] = on_result
        opens = type(operation) is session.OpenSession
        frames = self._codec.encode_request(
            plugin,
            self._cluster,
            self._id,
            self._session if group == CONTROL else 0,
            group,
            done_below=self._sequence,
            not_after_us=self._log_time_us + NOT_AFTER_US if opens else 0,
            sequences=[self._sequence],
            operations=[operation],
        )
        self._outgoing.setdefault(dealer, []).extend(frames)

    def _send(self) -> None:
        for dealer, frames in self._outgoing.items():
            dealer.send(frames)
        self._outgoing.clear()

    def _ask_all(self, query: Message) -> None:
        for dealer in self._dealers.values():
            self._request(dealer, "session", CONTROL, query, partial(self._on_located, dealer))

    def _renew(self, now: float, linger_s: float) -> None:
        self._renewed_at = now
        self._attempted_at = min(self._attempted_at, now)
        keepalive = session.KeepAliveRequest(keep_alive=True, linger_us=int(linger_s * 1e6))
        on_result = partial(self._on_renewed, now)
        self._request(self._leaders[CONTROL][1], "session", CONTROL, keepalive, on_result)

    def _park(self, now: float) -> None:
        self._parked_at = now
        credit = ConsumerCredit(self._load.name, 1, known=0, credit=1, waiting=1, begun=False)
        leader = self._leaders[self._partition][1]
        self._request(leader, "queue", self._partition, ParkConsumers((credit,)), self._on_parked)

    def _attempt(self, now: float) -> None:
        self._attempted_at = now
        leader = self._leaders[CONTROL][1]
        if self._has_probed:
            task = self._loop.create_task(self._open_candidate(leader))
            self._candidates.add(task)
            task.add_done_callback(self._candidates.discard)
        else:
            self._has_probed = True
            self._request(leader, "session", CONTROL, session.Locate(), lambda _: None)

    async def _open_candidate(self, leader: Dealer) -> None:
        """It loads the nodes as the library's does, but is never used: no link is cut here."""
        node = next(name for name, dealer in self._by_node.items() if dealer is leader)
        others = [(one.is_closed, at) for at, one in self._dealers.items() if one is not leader]
        if others:
            with contextlib.suppress(OSError):
                route = named_route(self._name, node)
                candidate = await Dealer.connect(min(others)[1], route, lambda _: None)
                candidate.send([HELLO])
                self._loop.call_later(failover.TICK_S, candidate.close)

    def _end_attempts(self) -> None:
        self._attempted_at = NEVER
        self._has_probed = False

    # Events

    def _on_timer(self) -> None:
        now = self._now()
        if self.least_left_s() <= 0:
            return
        if now >= self._attempt_due_at():
            self._attempt(now)
        if now >= self._renewal_due_at():
            if self._renewed_at > self._confirmed_at:
                self._is_searching = self._leaders[CONTROL][1].is_closed
                self._ask_all(session.Locate())
            self._renew(now, LINGER_MAX_S)
        if now >= self._park_due_at():
            self._park(now)
        if now >= self._watched_at + RENEW_S:
            self._watched_at = now
            self._ask_all(session.WatchLeaders())
        self._send()
        # It is never cancelled. If the renewal has its response by then, it is set again.
        due_at = min(self._renewal_due_at(), self._attempt_due_at(), self._park_due_at())
        self._timers.add(due_at - self._offset_s, self._on_timer)

    def _renewal_due_at(self) -> float:
        if self._is_searching:
            return self._renewed_at + LEADER_SEARCH.delay_s
        if self._renewed_at > self._confirmed_at:
            share = REPEAT_DISCONNECTED if self._leaders[CONTROL][1].is_closed else REPEAT
            return self._renewed_at + share * SESSION_TTL_S
        return next_keepalive(self._confirmed_at, QUIET_RENEWAL * SESSION_TTL_S)

    def _attempt_due_at(self) -> float:
        left_s = self._confirmed_at + LOST_AFTER * SESSION_TTL_S - self._attempted_at
        return self._attempted_at + max(failover.wait_s(left_s), failover.TICK_S)

    def _park_due_at(self) -> float:
        return next_keepalive(self._parked_at, REFRESH * self._parked_s)

    def _on_part(self, endpoint: str, part: bytes) -> None:
        if self._is_started and self._dealers[endpoint] is self._leaders[CONTROL][1]:
            self._end_attempts()
        for frame in unbundle(part):
            envelope = self._codec.decode(frame, self._cluster, KINDS, first_contact=True)[2]
            if isinstance(envelope, ResponseFrame):
                for sequence, result in zip(envelope.sequences, envelope.results, strict=True):
                    self._handlers.pop(sequence)(result)
            elif isinstance(envelope, NotificationFrame):
                for pushed in envelope.notifications:
                    self._on_located(self._dealers[endpoint], pushed.located)
        self._send()

    def _on_renewed(self, sent_at: float, result: Message) -> None:
        if isinstance(result, session.KeepAliveResponse) and result.kept_alive:
            self._least_left_s = self.least_left_s()
            self._confirmed_at = max(self._confirmed_at, sent_at)

    def _on_parked(self, result: Message) -> None:
        if isinstance(result, CreditUpdated):
            self._parked_s = result.parked_s

    def _on_located(self, dealer: Dealer, located: Message) -> None:
        if not isinstance(located, session.Located):
            return
        self._cluster = located.cluster
        self._log_time_us = max(self._log_time_us, located.log_time_us)
        self._partition = self._partition or partition_of(self._load.name, located.partitions)
        self._by_node[located.node] = dealer
        if located.leader in self._by_node:
            self._follow(CONTROL, located.term, self._by_node[located.leader])
        for group, term, _ in located.led:
            if group == self._partition:
                self._follow(group, term, dealer)

    def _follow(self, group: GroupId, term: int, leader: Dealer) -> None:
        if term <= self._leaders.get(group, (0,))[0]:
            return
        self._leaders[group] = (term, leader)
        if not self._is_started:
            return
        if group != CONTROL:
            self._park(self._now())
        elif self._renewed_at > self._confirmed_at:
            self._is_searching = False
            self._end_attempts()
            self._renew(self._now(), linger_s=0.0)


def run(load: CrowdLoad, parent: Parent) -> CrowdResult:
    raise_descriptor_limit()
    os.nice(5)  # Real clients have their own machines, and cannot starve the nodes.
    gc.disable()  # One collection would pause all clients of this process.
    return uvloop.run(_run(load, parent))


async def _run(load: CrowdLoad, parent: Parent) -> CrowdResult:
    timers = Timers()
    clients = [LightClient(load, number, timers) for number in load.numbers]

    async def start_each(part: list[LightClient]) -> None:
        for client in part:
            await client.start()

    await asyncio.gather(*(start_each(clients[first::JOINING]) for first in range(JOINING)))
    await asyncio.to_thread(parent.ready)
    stopwatch = Stopwatch()
    await asyncio.to_thread(parent.wait)
    quiet_cores = stopwatch.cores()
    await asyncio.to_thread(parent.wait)
    left_s = [client.least_left_s() for client in clients]
    lost_at = [client.lost_at() for client in clients if client.least_left_s() <= 0]
    return CrowdResult(quiet_cores, len(lost_at), min(left_s), min(lost_at, default=NEVER))
