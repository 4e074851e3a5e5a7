"""Shares a node's turns among its clients, by self-clocked fair queuing.

A turn takes requests up to a fixed cost. The others wait here, where their order can still change,
and not in a Raft log, where it cannot. The client that has had the least goes next. One client's
requests keep their order, except for urgent ones, which never wait.

A request that waits too long is refused. It has then had no effect.
"""

from __future__ import annotations

import heapq
from collections import deque
from collections.abc import Callable
from typing import NamedTuple

import msgspec

from ...protocols.allowances import Allowance
from ...protocols.checking import select
from ...protocols.common.load import BYTES_PER_COST, ITEMS_PER_COST, cost_of, is_urgent
from ...protocols.errors import OVERLOADED, Code
from ...protocols.plugin import Failure, Request
from ..engine.engine import Engine
from ..monitoring.overload import OverloadMeter

SERVING_S = 0.010
"""A turn takes no further request after this long, whatever their cost."""

DEBTORS_MAX = 1_024

OPERATION_BYTES = 256
"""The memory of a decoded operation, besides its encoded size."""

REFUSED = Failure(
    Code.BUSY, "the node is overloaded; send less at once, or retry later", (OVERLOADED,)
)


class Limits(NamedTuple):
    """`turn_cost` is what one turn takes. A request waits for at most `wait_s`.

    A request above `bulk_bytes` also waits while the node has `uncommitted_bytes` of entries, and
    such a put while it has `unwritten_bytes` of body files. Both count all groups that it leads,
    because they share the disk and links.
    """

    turn_cost: int = 256
    bulk_bytes: int = 16 << 10
    uncommitted_bytes: int = 2 << 20
    unwritten_bytes: int = 8 << 20
    wait_s: float = 2.0


class _Waiting(NamedTuple):
    request: Request
    size: int
    cost: int

    @property
    def memory_bytes(self) -> int:
        return self.size + OPERATION_BYTES * len(self.request.operations)


class _Flow(msgspec.Struct):
    """The waiting requests of one connection."""

    route: bytes
    waiting: deque[_Waiting]
    memory_bytes: int = 0


def _cost(engine: Engine, request: Request, size: int) -> int:
    """A request also pays for the clients that it involves, which only the node can count."""
    return cost_of(request.operations, size) + engine.fan_out(request) // ITEMS_PER_COST


class FairQueue:
    """Each turn calls `begin_turn`, `add` for each new request, and then `serve`."""

    def __init__(self, limits: Limits, clock: Callable[[], float], allowance: Allowance) -> None:
        self.meter = OverloadMeter()
        self._limits = limits
        self._clock = clock
        self._flows: dict[bytes, _Flow] = {}
        self._schedule: list[tuple[int, bytes]] = []
        """A heap with each flow's route, by the virtual finish time of its first request."""
        self._virtual_time = 0
        self.memory_bytes = 0
        self._debts: dict[bytes, int] = {}
        self._cost_left = 0
        self._turn_ends_at = 0.0
        self._bulk_bytes = 0
        """What this turn has taken. Raft counts it only when the turn ends."""
        self._expire_at = 0.0
        self._allowance = allowance
        allowance.count(lambda: self.memory_bytes)

    def begin_turn(self) -> None:
        self._cost_left = self._limits.turn_cost
        self._turn_ends_at = 0.0
        self._bulk_bytes = 0

    def add(self, engine: Engine, request: Request, size: int) -> None:
        """Pass a request of `size` bytes to the engine, now or in a later `serve`.

        One that costs more than a turn is split.
        """
        cost = _cost(engine, request, size)
        if cost <= self._limits.turn_cost:
            self._add(engine, request, size, cost)
            return
        count = len(request.operations)
        step = max(1, count * self._limits.turn_cost // cost)
        for start in range(0, count, step):
            part = select(request, range(start, min(start + step, count)))
            part_size = size * len(part.operations) // count
            self._add(engine, part, part_size, _cost(engine, part, part_size))

    def _add(self, engine: Engine, request: Request, size: int, cost: int) -> None:
        if not self._flows and self._cost_left > 0 and not self._is_blocked(engine, request, size):
            self._deliver(engine, request, size, cost + self._debts.pop(request.route, 0))
        elif all(map(is_urgent, request.operations)):
            engine.on_request(request)
        else:
            self._enqueue(engine, _Waiting(request, size, cost + self._debts.pop(request.route, 0)))

    def charge(self, route: bytes, size: int) -> None:
        """Add a large response to the cost of the client's next request. A read's cost is not known
        before."""
        debt = self._debts.pop(route, 0) + size // BYTES_PER_COST
        self._debts[route] = min(debt, self._limits.turn_cost)
        if len(self._debts) > DEBTORS_MAX:
            del self._debts[next(iter(self._debts))]

    def serve(self, engine: Engine) -> None:
        """Use the rest of the turn for waiting requests, and refuse those that are too old."""
        if not self._flows:
            return
        blocked = []
        while self._schedule and self._cost_left > 0:
            finish, route = heapq.heappop(self._schedule)
            flow = self._flows[route]
            first = flow.waiting[0]
            if self._is_blocked(engine, first.request, first.size):
                blocked.append((finish, route))
                continue
            self._virtual_time = max(self._virtual_time, finish)
            self._forget(flow, flow.waiting.popleft())
            self.meter.on_served(first.request, first.cost, engine.now)
            self._deliver(engine, *first)
            if flow.waiting:
                self._schedule_first(flow)
        for entry in blocked:
            heapq.heappush(self._schedule, entry)
        if engine.now >= self._expire_at:
            self._expire(engine)

    def has_work(self, engine: Engine) -> bool:
        """Whether another turn could serve a request. Call it between turns.

        A blocked request needs no timer: its node leads, and so has a turn for each heartbeat.
        """
        if not self._flows:
            return False
        self._bulk_bytes = 0
        firsts = (flow.waiting[0] for flow in self._flows.values())
        return not all(self._is_blocked(engine, first.request, first.size) for first in firsts)

    def _is_blocked(self, engine: Engine, request: Request, size: int) -> bool:
        limits = self._limits
        if size <= limits.bulk_bytes or engine.refusing is not None:
            return False
        uncommitted, unwritten = engine.bytes_ahead(request.group)
        if unwritten >= limits.unwritten_bytes and request.plugin in engine.bodies.owners:
            return True
        return uncommitted + self._bulk_bytes >= limits.uncommitted_bytes

    def _deliver(self, engine: Engine, request: Request, size: int, cost: int) -> None:
        if size > self._limits.bulk_bytes and engine.is_replicating(request):
            # Another copy in the log would keep a full link to the followers full.
            engine.refuse(request, REFUSED)
            return
        self._cost_left -= cost
        if not self._turn_ends_at:
            self._turn_ends_at = self._clock() + SERVING_S
        elif self._clock() >= self._turn_ends_at:
            self._cost_left = 0
        if size > self._limits.bulk_bytes:
            self._bulk_bytes += size
        engine.on_request(request)

    def _enqueue(self, engine: Engine, waiting: _Waiting) -> None:
        route = waiting.request.route
        flow = self._flows.get(route)
        if flow is None:
            flow = self._flows[route] = _Flow(route, deque([waiting]))
            self._schedule_first(flow)
        else:
            flow.waiting.append(waiting)
        flow.memory_bytes += waiting.memory_bytes
        self.memory_bytes += waiting.memory_bytes
        while self.memory_bytes > self._allowance.limit:
            largest = max(self._flows.values(), key=lambda one: one.memory_bytes)
            self._refuse(engine, largest, largest.waiting.pop())
            self._unschedule_empty()

    def _schedule_first(self, flow: _Flow) -> None:
        heapq.heappush(self._schedule, (self._virtual_time + flow.waiting[0].cost, flow.route))

    def _expire(self, engine: Engine) -> None:
        self._expire_at = engine.now + self._limits.wait_s / 20
        too_old = engine.now - self._limits.wait_s
        for flow in list(self._flows.values()):
            while flow.waiting and flow.waiting[0].request.received_s <= too_old:
                self._refuse(engine, flow, flow.waiting.popleft())
        self._unschedule_empty()

    def _refuse(self, engine: Engine, flow: _Flow, waiting: _Waiting) -> None:
        self._forget(flow, waiting)
        self.meter.on_refused(waiting.request, waiting.cost, engine.now)
        engine.refuse(waiting.request, REFUSED)

    def _forget(self, flow: _Flow, waiting: _Waiting) -> None:
        flow.memory_bytes -= waiting.memory_bytes
        self.memory_bytes -= waiting.memory_bytes
        if not flow.waiting:
            del self._flows[flow.route]

    def _unschedule_empty(self) -> None:
        if len(self._schedule) > len(self._flows):
            self._schedule = sorted(entry for entry in self._schedule if entry[1] in self._flows)
