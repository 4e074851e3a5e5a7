"""Holds back the calls to partitions that their leader cannot take yet.

There is one window per node and plugin. So neither a slow node nor a flood of puts delays this
client's other calls. The partitions of a node take turns, and each keeps its calls in order.

The bytes of a call must also fit into the node's memory (`sending/reservations.py`).
"""

from __future__ import annotations

from collections import Counter, defaultdict
from collections.abc import Sequence
from typing import NamedTuple, TypeAlias

from ....protocols.common.load import BYTES_PER_COST, cost_of, is_urgent
from ....protocols.plugin import Failure, GroupId, Message
from ....protocols.versions import is_removable
from ..policy import LONG_AGO, SUSPECT_S, UNCOUNTED_BYTES_MAX
from ..records import DONE, IS_QUERY, NOT_IN_FLIGHT, Call, Lane, Partition, remember
from ..sending.control_credit import ControlCredit
from ..sending.outbox import Outbox
from ..sending.reservations import Demand, Reservations
from ..sending.window import SLOW_S, Window, WindowSizes

SMALL_COST = 8
"""An idle lane may send one such call beyond the window, which others may have filled."""

WindowKey: TypeAlias = tuple[str | None, str]
"""A leader's endpoint, or None while it is unknown, and a plugin."""


class _GivenUp(NamedTuple):
    group: Partition
    endpoint: str
    plugin: str
    cost: int
    sent_at: float


class Backlog:
    """Passes calls to `Partition.unsent` as the windows allow."""

    def __init__(self, outbox: Outbox, sizes: WindowSizes) -> None:
        self.holding: dict[tuple[GroupId, str], tuple[Partition, Lane]] = {}
        """The lanes that hold calls, the next one first."""
        self.given_up: dict[int, _GivenUp] = {}
        """By sequence number, the writes that have ended but may still be in a link."""
        self.reservations = Reservations(outbox, sizes.unreserved_bytes)
        self.control = ControlCredit(outbox, self.reservations)
        self._outbox = outbox
        self._sizes = sizes
        self._windows: dict[WindowKey, Window] = {}
        self._progress_at: dict[str | None, float] = {}
        self._partition_progress_at: dict[GroupId, float] = {}
        """Outlasts a change of leader."""
        self._in_flight = 0
        """The cost in flight over all lanes."""
        self._unreserved_bytes = 0
        """In flight over all lanes."""

    def add(self, group: Partition, call: Call, too_old: float) -> bool:
        """Return False to refuse the call, because those ahead of it are `too_old` already."""
        operation = call.operation
        if not call.cost or ((call.waits or is_urgent(operation)) and self._may_overtake(call)):
            call.cost = 0
            group.unsent.append(call)
            return True
        call.size = self._outbox.size_of(operation)
        call.cost = cost_of((operation,), call.size)
        lane = group.lanes.get(call.plugin) or group.lanes.setdefault(call.plugin, Lane())
        if lane.held:
            is_stalled = lane.held[0].submitted_at < too_old < group.last_contact_at
            if is_stalled and not (call.batched or call.waits):
                return False
            lane.held.append(call)
        elif (
            self._in_flight < self._sizes.least  # no window can be full
            and not self.given_up
            and self._unreserved_bytes + call.size <= self._sizes.unreserved_bytes
        ):
            self._admit(group, lane, call)
        else:
            lane.held.append(call)
            self.holding[group.number, call.plugin] = (group, lane)
        return True

    def _may_overtake(self, call: Call) -> bool:
        """Whether an urgent or waiting call may skip the window, and go without credit.

        A poll would keep its place for long. Built-in protocols bound such calls themselves.
        """
        if not is_removable(call.plugin):
            return True
        operation = call.operation
        is_small = self._outbox.size_of(operation) <= UNCOUNTED_BYTES_MAX
        return is_small and (IS_QUERY[type(operation)] or is_urgent(operation))

    def release(self, active: dict[GroupId, Partition], now: float) -> None:
        """Fill the windows. A partition's calls count at whichever node leads it now."""
        in_flight: Counter[WindowKey] = Counter()
        demands: defaultdict[str | None, Demand] = defaultdict(Demand)
        for group in active.values():
            demand = demands[group.leader]
            for plugin, lane in group.lanes.items():
                in_flight[group.leader, plugin] += lane.in_flight
                demand.unreserved += lane.unreserved_bytes
                demand.reserved += lane.reserved_bytes
        self.control.add_demand(demands, now)
        if self.given_up:
            self._count_given_up(in_flight, demands, now)
        for (number, plugin), (group, lane) in list(self.holding.items()):
            key = (group.leader, plugin)
            room = self._window(key).size - in_flight[key]
            if room <= 0 and lane.held:
                if lane.in_flight or lane.held[0].cost > SMALL_COST:
                    continue
                room = 1
            before = lane.in_flight
            self._release_lane(group, lane, before + room, demands[group.leader], now)
            if lane.held and lane.in_flight == before:
                continue  # It stays first, so that it gets the credit that it has asked for.
            in_flight[key] += lane.in_flight - before
            del self.holding[number, plugin]
            if lane.held:
                self.holding[number, plugin] = (group, lane)
        self.reservations.update(demands, now)

    def _release_lane(
        self, group: Partition, lane: Lane, cost_max: float, demand: Demand, now: float
    ) -> None:
        """Admit a lane's calls until `cost_max` is in flight, or one lacks credit."""
        progress_at = self.last_progress_at(group)
        unreserved_max = self.reservations.unreserved_bytes(group.leader)
        while lane.held and lane.in_flight < cost_max:
            call = lane.held[0]
            if call.state != DONE:
                if demand.unreserved + call.size <= unreserved_max:
                    demand.unreserved += call.size
                elif self.reservations.take_credit(group.leader, call.size, now):
                    demand.reserved += call.size
                    call.is_reserved = True
                else:
                    demand.add_wanted(one.size for one in lane.held)
                    return
                # Its timeout counts the leader's silence, and not its wait for room.
                call.submitted_at = max(call.submitted_at, progress_at)
                self._admit(group, lane, call)
            lane.held.popleft()

    def on_completed(self, endpoint: str, call: Call, now: float) -> None:
        """Note how long a call with credit took, which decides the line for its next."""
        slow_s = self._outbox.nodes.allow_for_latency(SLOW_S)
        self.reservations.slow[endpoint] = now - call.sent_at > slow_s

    def on_room(self, endpoint: str, number: int, granted: int, now: float) -> None:
        """Handle a node's response to a request for room. Waiting in its line is progress."""
        if self.reservations.on_response(endpoint, number, granted):
            self._progress_at[endpoint] = now

    def keep_room(self, group: Partition, call: Call) -> None:
        """A large write that is given up still takes the link. If others got its room, callers
        with deadlines would queue ever more bytes there."""
        if call.lane is not None and call.cost > 1 and call.copies > 0 and group.leader:
            sent_at = call.submitted_at if call.sent_at == NOT_IN_FLIGHT else call.sent_at
            write = _GivenUp(group, group.leader, call.plugin, call.cost, sent_at)
            self.reservations.slow[group.leader] = True
            remember(self.given_up, call.sequence, write, self._sizes.most)

    def is_overdue(self, endpoint: str, now: float) -> bool:
        """Whether a node is late with a write that was given up or with a reservation, while calls
        wait for room."""
        if self.reservations.is_overdue(endpoint, now):
            return True
        writes = self.given_up.values() if self.holding else ()
        return any(one.endpoint == endpoint and one.sent_at <= now - SUSPECT_S for one in writes)

    def _count_given_up(
        self, in_flight: Counter[WindowKey], demands: defaultdict[str | None, Demand], now: float
    ) -> None:
        links = self._outbox.links
        for sequence, (group, endpoint, plugin, cost, sent_at) in list(self.given_up.items()):
            if group.leader == endpoint and links.may_hold(endpoint, sent_at):
                in_flight[endpoint, plugin] += cost
                demands[endpoint].reserved += (cost - 1) * BYTES_PER_COST
                links.watch(endpoint, now)
            else:
                del self.given_up[sequence]

    def _admit(self, group: Partition, lane: Lane, call: Call) -> None:
        call.lane = lane
        lane.in_flight += call.cost
        self._in_flight += call.cost
        if call.is_reserved:
            lane.reserved_bytes += call.size
        else:
            lane.unreserved_bytes += call.size
            self._unreserved_bytes += call.size
        group.unsent.append(call)

    def remove(self, call: Call) -> None:
        """Free the room of a call that has ended, or that waits for a store."""
        if call.lane is not None:
            call.lane.in_flight -= call.cost
            self._in_flight -= call.cost
            if call.is_reserved:
                call.lane.reserved_bytes -= call.size
            else:
                call.lane.unreserved_bytes -= call.size
                self._unreserved_bytes -= call.size
            call.lane = None

    def on_response(
        self, endpoint: str, call: Call | _GivenUp, results: Sequence[Message], now: float
    ) -> None:
        """Adapt the window to a response frame. `call` has the first result."""
        if type(results[0]) is not Failure:
            self._progress_at[endpoint] = now
        slow_s = self._outbox.nodes.allow_for_latency(SLOW_S)
        window = self._window((endpoint, call.plugin))
        window.on_response(call.cost * len(results), call.sent_at, slow_s, now)

    def last_progress_at(self, group: Partition) -> float:
        """When the partition's leaders last completed a call while others were held."""
        progress_at = max(
            self._progress_at.get(group.leader, LONG_AGO),
            self._partition_progress_at.get(group.number, LONG_AGO),
        )
        self._partition_progress_at[group.number] = progress_at
        return progress_at

    def _window(self, key: WindowKey) -> Window:
        return self._windows.get(key) or self._windows.setdefault(key, Window(self._sizes))
