"""Spreads the relaying of confirmed publishes over turns.

A publish is small when the node admits it, and then grows by its subscribers. So it waits here, and
each turn relays a fixed cost. The response follows the last notification. A client has one publish
in flight per partition, so publishers slow down to what the node can relay.

Publishes wait in *lanes*, by their first topic. The lane that has cost the least goes next, so a
busy topic does not delay a quiet one.

A client resends a publish that is slow. Relaying the copy would make it slower, so a copy is
refused while the first waits, and gets the same response afterwards.
"""

from __future__ import annotations

import heapq
from collections import OrderedDict, deque
from collections.abc import Callable, Iterator
from hashlib import blake2b
from itertools import count
from typing import NamedTuple, Protocol

import msgspec

from ..errors import OVERLOADED, Code
from ..plugin import ClientId, Failure, GroupId, Port, Request
from .feeds import Batch, Feeds
from .messages import BATCH_BYTES_MAX, ITEMS_MAX, Keys, Published, Row, size_of

REFUSED = Failure(
    Code.BUSY,
    "the node cannot relay so much to so many subscribers; publish less, or retry later",
    (OVERLOADED,),
)
LEADER_LOST = Failure(Code.LEADER_LOST, "the leader changed; some subscribers may have the message")

BULK_BYTES = 4_096
"""Larger publishes wait while the node's sockets are full."""


class Allowance(Protocol):
    """The part of `protocols/allowances.py` used here. Topics import only public names."""

    limit: int

    def count(self, measure: Callable[[], int]) -> None: ...


class RelayLimits(NamedTuple):
    """`turn_cost` is in the units of `Feeds.relay`: about 60 subscribers, or 1 MiB.

    `answered` is how many publishers' last responses are kept.
    """

    turn_cost: int = 1_024
    answered: int = 4_096


class _Waiting(msgspec.Struct):
    request: Request
    batch: Batch
    weight_bytes: int
    """What it counts towards the allowance's limit."""
    result: Published


class _Answered(NamedTuple):
    last_number: int
    result: Published

    def is_for(self, rows: tuple[Row, ...]) -> bool:
        return len(rows) == len(self.result.subscribers) and rows[-1][0] == self.last_number


class _Lane(msgspec.Struct):
    group: GroupId
    topic: str
    waiting: deque[_Waiting]
    weight_bytes: int = 0


class Relay:
    """Each turn calls `begin_turn`, and `add` for each confirmed publish.

    Against the limit of `allowance`, a message counts once, and again for each subscriber. The
    limit therefore bounds both the memory and the wait.

    `can_send` tells whether the node's sockets take a large notification.
    """

    def __init__(
        self,
        port: Port,
        feeds: Feeds,
        limits: RelayLimits,
        allowance: Allowance,
        can_send: Callable[[], bool],
    ) -> None:
        self.is_blocked = False
        """Whether the last step found the sockets full."""
        self._can_send = can_send
        self._port = port
        self._feeds = feeds
        self._limits = limits
        self._lanes: dict[tuple[GroupId, str], _Lane] = {}
        self._unanswered: dict[tuple[GroupId, ClientId], _Waiting] = {}
        self._answered: OrderedDict[tuple[GroupId, ClientId], _Answered] = OrderedDict()
        self._weight_bytes = 0
        self._schedule: list[tuple[int, int, _Lane, Iterator[int]]] = []
        """A heap of (virtual time, tie-breaker, lane, its remaining steps)."""
        self._virtual_time = 0
        self._numbers = count()
        self._cost_left = limits.turn_cost
        self._allowance = allowance
        allowance.count(self._measure)

    @property
    def has_work(self) -> bool:
        return bool(self._schedule)

    def _measure(self) -> int:
        return sum([waiting.batch.size for waiting in self._unanswered.values()])

    def begin_turn(self) -> None:
        self._cost_left = self._limits.turn_cost
        self._work()

    def add(self, request: Request, rows: tuple[Row, ...], keys: Keys = ()) -> None:
        """Relay the request's one publish and respond, now or in a later turn."""
        group, limit = request.group, self._allowance.limit
        answered = self._answered.get((group, request.client))
        if answered is not None and answered.is_for(rows):
            self._port.reply(request, [answered.result])
            return
        subscribers = self._feeds.subscribers(group, rows)
        size = size_of(rows)
        copies = 1 + max(subscribers, default=0)
        # Any publish fits an idle node, but none counts less than its memory on a busy one.
        weight_bytes = min(size * copies, max(limit // 4, size if self._weight_bytes else 0))
        topic = rows[0][1] if rows else ""
        lane = self._lanes.get((group, topic)) or _Lane(group, topic, deque())
        # A lane gets at most as much as is still free, so that it leaves some for others.
        is_full = lane.weight_bytes + weight_bytes >= limit - self._weight_bytes
        if is_full or (group, request.client) in self._unanswered:
            self._port.reply(request, [REFUSED])
            return
        batch = Batch(blake2b(b"%d" % request.client, digest_size=8).digest(), size, rows, keys)
        waiting = _Waiting(request, batch, weight_bytes, Published(subscribers))
        self._unanswered[group, request.client] = waiting
        self._weight_bytes += weight_bytes
        lane.weight_bytes += weight_bytes
        lane.waiting.append(waiting)
        if (group, topic) not in self._lanes:
            self._lanes[group, topic] = lane
            entry = (self._virtual_time, next(self._numbers), lane, self._steps(lane))
            heapq.heappush(self._schedule, entry)
        # A turn's first publish leaves at once. The others gather, which makes each cheaper.
        if self._cost_left == self._limits.turn_cost:
            self._work()

    def end_group(self, group: GroupId) -> None:
        self._schedule = sorted(entry for entry in self._schedule if entry[2].group != group)
        self._lanes = {key: lane for key, lane in self._lanes.items() if lane.group != group}
        for waiting in [one for one in self._unanswered.values() if one.request.group == group]:
            self._respond(waiting, LEADER_LOST)

    def _work(self) -> None:
        while self._schedule and self._cost_left > 0:
            self._virtual_time, number, lane, steps = self._schedule[0]
            self.is_blocked = False
            cost = next(steps, None)
            if cost is None:
                heapq.heappop(self._schedule)
                del self._lanes[lane.group, lane.topic]
            else:
                self._cost_left -= cost
                heapq.heapreplace(self._schedule, (self._virtual_time + cost, number, lane, steps))

    def _steps(self, lane: _Lane) -> Iterator[int]:
        """Empty a lane, and yield the cost of each step."""
        while lane.waiting:
            taken = _take(lane.waiting)
            batches = [waiting.batch for waiting in taken]
            is_bulk = sum([batch.size for batch in batches]) > BULK_BYTES
            for cost in self._feeds.relay(lane.group, batches, self._port.notify):
                yield cost
                while is_bulk and not self._can_send():
                    self.is_blocked = True
                    yield self._limits.turn_cost
            for waiting in taken:
                lane.weight_bytes -= waiting.weight_bytes
                self._remember(waiting)
                self._respond(waiting, waiting.result)

    def _remember(self, waiting: _Waiting) -> None:
        if rows := waiting.batch.rows:
            publisher = (waiting.request.group, waiting.request.client)
            self._answered[publisher] = _Answered(rows[-1][0], waiting.result)
            self._answered.move_to_end(publisher)
            if len(self._answered) > self._limits.answered:
                self._answered.popitem(last=False)

    def _respond(self, waiting: _Waiting, result: Published | Failure) -> None:
        request = waiting.request
        del self._unanswered[request.group, request.client]
        self._weight_bytes -= waiting.weight_bytes
        self._port.reply(request, [result])

    def check(self) -> None:
        by_lane = sum([lane.weight_bytes for lane in self._lanes.values()])
        assert by_lane == self._weight_bytes <= self._allowance.limit
        assert len(self._schedule) == len(self._lanes)


def _take(waiting: deque[_Waiting]) -> list[_Waiting]:
    """Take about as much as one publish may hold. A subscriber gets it all in one frame."""
    taken = []
    rows = size = 0
    while waiting and rows < ITEMS_MAX and size < BATCH_BYTES_MAX:
        taken.append(waiting.popleft())
        rows += len(taken[-1].batch.rows)
        size += taken[-1].batch.size
    return taken
