"""The producers that wait for room in a partition's queues, first come first served.

Waking all of them for each free place would make each send its messages again, and a large put
would never fit beside small ones. So they form a line, and the leader *calls* only as many as fit.

| A wait is | Until | Its room is |
|---|---|---|
| in line | the queue has room for it, and for all before it | kept from later puts |
| called | its client's put arrives | kept from all other puts |
| proposed | that put is applied | counted as used |

The leader writes into each put how much room it must leave, and the table decides. A refusal by the
leader itself would be unsafe to retry, because another copy of the put may have been stored.

This is soft state of one leader, and a wait ends if its client falls silent. A client repeats the
*ticket* that it got first, so it regains its place after a pause or a failover.
"""

from __future__ import annotations

from bisect import bisect_left, insort
from collections.abc import Callable
from typing import NamedTuple

import msgspec
from msgspec.structs import replace

from ...plugin import ClientId, GroupId, Port
from ..messages import ROOM, ConditionMet, ConditionStatus, Put, WatchCondition
from ..state.queue import Queue
from ..state.records import STEP, size
from ..state.table import is_satisfied
from .consumers import CONSUMER_TTL_S, WAITS_MAX

UPLOAD_BYTES_PER_S = 256 * 1024
"""A called producer is silent while it sends. Its room is kept for an upload this slow."""


class Room(NamedTuple):
    """A number of messages, and the bytes of their bodies and headers."""

    size: int = 0
    bytes: int = 0

    def plus(self, other: Room, sign: int = 1) -> Room:
        return Room(self.size + sign * other.size, self.bytes + sign * other.bytes)


SPARE_MAX = Room(STEP, 2 << 20)


class Wait(msgspec.Struct, gc=False):
    ticket: int
    needs: Room = Room()
    until_s: float = 0.0
    is_called: bool = False


class Line(msgspec.Struct, eq=False):
    """The waits of one queue.

    - `order`: the ticket and client of each wait that is not called, sorted.
    - `is_stopped`: one of those waits for consumers to make room.
    - `called`, `proposed`: the room of all waits in that state.
    """

    waits: dict[ClientId, Wait] = {}
    order: list[tuple[int, ClientId]] = []
    is_stopped: bool = False
    called: Room = Room()
    proposed: Room = Room()

    def add(self, client: ClientId, wait: Wait) -> None:
        self.waits[client], wait.is_called = wait, False
        insort(self.order, (wait.ticket, client))

    def remove(self, client: ClientId) -> Wait | None:
        wait = self.waits.pop(client, None)
        if wait is not None and wait.is_called:
            self.called = self.called.plus(wait.needs, -1)
        elif wait is not None:
            del self.order[bisect_left(self.order, (wait.ticket, client))]
        return wait

    def call(self, position: int) -> None:
        wait = self.waits[self.order.pop(position)[1]]
        wait.is_called, self.called = True, self.called.plus(wait.needs)

    @property
    def promised(self) -> Room:
        return self.called.plus(self.proposed)


def _fits(queue: Queue, needs: Room, promised: Room) -> bool:
    if promised.size:
        return queue.has_room(*promised.plus(needs))
    return is_satisfied(queue, ROOM, *needs)


def _can_consumers_help(queue: Queue, needs: Room, promised: Room) -> bool:
    """False if a put that does not fit waits for a delay to end, or exceeds the queue's limits."""
    store, settings = queue.store, queue.settings
    held = store.delayed.count + store.behind_delay
    if 0 < settings.max_length < held + needs.size or 0 < settings.max_bytes < needs.bytes:
        return False
    return store.length + promised.size > held


class BlockedProducers:
    """`nodes_have_room` tells whether the replicas' memory and disks would admit more to a queue.
    `mark_dirty` has a queue checked at the end of the turn."""

    def __init__(
        self,
        port: Port,
        group: GroupId,
        nodes_have_room: Callable[[str, int, int], bool],
        mark_dirty: Callable[[str], None],
    ) -> None:
        self._port = port
        self._group = group
        self._nodes_have_room = nodes_have_room
        self._mark_dirty = mark_dirty
        self.lines: dict[str, Line] = {}
        self.sweep_at = 0.0
        self._count = 0
        self._last_ticket = 0

    def close(self) -> None:
        """Drop the callback to the dispatcher, whose term has ended. `on_resolved` still works, for
        the puts that are in flight."""
        self._mark_dirty = lambda name: None

    def watch(self, queue: Queue, client: ClientId, request: WatchCondition) -> ConditionStatus:
        """Add, renew or end a client's wait."""
        if not request.size:
            self._end(queue.name, client)
            return ConditionStatus(False)
        line = self.lines.setdefault(queue.name, Line())
        wait = line.remove(client)
        if wait is None:
            wait = Wait(request.ticket or self._new_ticket())
            self._count += 1
        wait.needs = Room(request.size, max(1, request.bytes))
        wait.until_s = self._port.now() + CONSUMER_TTL_S
        line.add(client, wait)
        # Every wait polls, so one that cannot be called must not visit the others.
        if not _fits(queue, wait.needs, line.promised):
            line.is_stopped |= _can_consumers_help(queue, wait.needs, line.promised)
        elif self._nodes_have_room(queue.name, *line.promised.plus(wait.needs)):
            self._call_next(queue, line, polling=client)
        status = ConditionStatus(False, wait.ticket)
        if wait.is_called:
            spare = self._share_of_spare(queue, line)
            wait.until_s += wait.needs.bytes / UPLOAD_BYTES_PER_S
            status = ConditionStatus(True, wait.ticket, spare.size, spare.bytes)
        if self._count > WAITS_MAX:
            self._end(queue.name, client)
        return status

    def _new_ticket(self) -> int:
        """Log time goes on under the next leader, so its tickets are higher."""
        self._last_ticket = max(self._last_ticket + 1, self._port.log_time_us(self._group))
        return self._last_ticket

    def _end(self, name: str, client: ClientId) -> None:
        if name in self.lines and self.lines[name].remove(client) is not None:
            self._count -= 1
            self._mark_dirty(name)

    def on_changed(self, name: str, queue: Queue | None) -> None:
        """Call those for whom there is room now. If the queue is gone, tell all."""
        line = self.lines[name]
        if queue is not None:
            self._call_next(queue, line)
        else:
            for client in list(line.waits):
                self._end(name, client)
                self._port.notify(client, ConditionMet(name, ROOM))
        if not line.waits and not line.proposed.size:
            del self.lines[name]

    def _call_next(self, queue: Queue, line: Line, polling: ClientId | None = None) -> None:
        """Pass over a put that no consumer could help, such as one that the nodes cannot hold."""
        position, line.is_stopped = 0, False
        while position < len(line.order):
            client = line.order[position][1]
            needs, promised = line.waits[client].needs, line.promised
            if client != polling and not self._port.is_connected(client):
                self._end(queue.name, client)
            elif not _fits(queue, needs, promised):
                if _can_consumers_help(queue, needs, promised):
                    line.is_stopped = True
                    return
                position += 1
            elif not self._nodes_have_room(queue.name, *promised.plus(needs)):
                position += 1
            else:
                line.call(position)
                if client != polling:
                    self._port.notify(client, ConditionMet(queue.name, ROOM))

    def _share_of_spare(self, queue: Queue, line: Line) -> Room:
        """What each called client may put beyond its need, for its other callers."""
        if line.order:
            return Room()
        settings, promised, clients = queue.settings, line.promised, len(line.waits)
        count, total = SPARE_MAX
        if settings.max_length:
            count = min(count, max(0, settings.max_length - queue.store.length - promised.size))
        if settings.max_bytes:
            total = min(total, max(0, settings.max_bytes - queue.store.bytes - promised.bytes))
        while count and not self._nodes_have_room(queue.name, *promised.plus(Room(count, total))):
            count, total = count // 2, total // 2
        return Room(count // clients, total // clients)

    def use_turn(self, client: ClientId, put: Put) -> Room | None:
        """If the client was called, count its put as proposed until `on_resolved`."""
        line = self.lines[put.queue]
        if client not in line.waits or not line.waits[client].is_called:
            return None
        self._end(put.queue, client)
        used = Room(len(put.rows), sum(map(size, put.rows)))
        line.proposed = line.proposed.plus(used)
        return used

    def on_resolved(self, name: str, used: Room) -> None:
        line = self.lines[name]
        line.proposed = line.proposed.plus(used, -1)
        self._mark_dirty(name)

    def leaving_room(self, queue: Queue, client: ClientId, put: Put, *, has_turn: bool) -> Put:
        """Return the put with the room that it must leave to other clients."""
        line = self.lines[queue.name]
        leaves = line.called
        if line.is_stopped and not has_turn and len(line.order) > (client in line.waits):
            leaves = Room(queue.settings.max_length, queue.settings.max_bytes)
        return replace(put, leaves=leaves.size, leaves_bytes=leaves.bytes)

    def sweep(self, now: float) -> None:
        """End the waits of silent clients, and the turns of those that have gone."""
        self.sweep_at = now + CONSUMER_TTL_S / 4
        for name, line in self.lines.items():
            for client, wait in list(line.waits.items()):
                if wait.until_s < now or (wait.is_called and not self._port.is_connected(client)):
                    self._end(name, client)

    def check(self) -> None:
        assert self._count == sum(len(line.waits) for line in self.lines.values())
        for line in self.lines.values():
            waits = line.waits.items()
            assert line.order == sorted(
                (w.ticket, client) for client, w in waits if not w.is_called
            )
            called = [wait.needs for _, wait in waits if wait.is_called]
            assert line.called == Room(*map(sum, zip(*called, strict=True)))
