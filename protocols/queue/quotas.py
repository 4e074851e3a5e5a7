"""Decides whether a put fits within the memory and disk limits of its partition's nodes.

- A put must leave the *reserve*, the last part of each limit, free on every replica.
- Otherwise its queue must stay within a fixed *allowance*, so that a backlog blocks nobody else.
- Allowances have a hard cap, which counts only if a majority of the replicas has reached it.

A follower that reaches a reserve tells its leaders. The checks run before a put is proposed, so a
node can exceed a limit by the puts in flight at other leaders.
"""

from __future__ import annotations

from collections.abc import Callable, Iterator
from typing import Any, NamedTuple

import msgspec

from .. import features
from ..body_files import UNLIMITED
from ..errors import NOT_REMEMBERED, Code
from ..plugin import Failure, GroupId, NodeId, Port
from ..room import Room
from .messages import Put, ReportShortage, Shortage
from .state.queue import Queue
from .state.records import MESSAGE_BYTES, RECORD_BYTES, ROW_BYTES, size
from .state.table import QueueTable
from .state.usage import Usage

MEMORY = "queue_memory_bytes"
DISK = "queue_disk_bytes"

RESERVE_DIVISOR = 8
RESERVE_MAX = 256 << 20

ALLOWANCE_BYTES = 2 << 20
"""What a queue's messages may use of each limit, however much the other queues use."""

ALLOWANCE_DIVISOR = 32
"""A tiny limit has a smaller allowance."""

CAPPED_BYTES = 4 << 10
"""What is left of the allowance at the hard cap. The number of queues bounds its total."""

RESIDENT_DIVISOR = 4
"""Of the memory, for bodies. The partitions share it equally."""

CACHE_DIVISOR = 16
"""Of the memory, for blocks that were read."""

UNWRITTEN_DIVISOR = 8
"""Of the memory, for bodies on their way to disk."""

SURVEY_S = 0.25
"""How long the result of visiting every queue is used."""

REPORT_S, REPORT_TTL_S = 1.0, 2.5

DISK_IS_BEHIND = Failure(Code.BUSY, "message bodies are waiting for the leader's disk; retry later")


class Weight(NamedTuple):
    """The estimated memory of a put: `resident` bytes can go to disk, and `fixed` cannot."""

    resident: int
    fixed: int


class _Survey(msgspec.Struct):
    """What short queues use of a resource together, and the largest queue."""

    short_bytes: int = 0
    queue: str = ""
    bytes: int = 0


class Quotas:
    """`spills` is False on a node without body files."""

    port: Port

    def __init__(self, memory_bytes: int) -> None:
        self.memory_bytes = memory_bytes
        self.disk_bytes = self._disk_ceiling = UNLIMITED
        self.spills = False
        self.resident_bytes = self.resident_max = memory_bytes // RESIDENT_DIVISOR
        """The bodies that the node, and each of its partitions, may keep in memory."""
        self.proposed = 0
        """The resident bytes of the puts in flight."""
        self.proposed_fixed = 0
        self.report_at = float("inf")
        self._used: dict[str, int] | None = None
        self._surveys: dict[tuple[str, int], _Survey] = {}
        self._surveys_until = 0.0
        self._in_flight: dict[str, int] = {}
        """`proposed`, by queue."""
        self._reported: dict[NodeId, tuple[float, ReportShortage]] = {}
        self._told: dict[NodeId, None] = {}

    def set_room(self, room: Room) -> None:
        self.disk_bytes = room.limit
        self._disk_ceiling = room.ceiling

    def forget_usage(self) -> None:
        """Call it before entries are applied."""
        self._used = None

    def reserve(self, name: str, weight: Weight, sign: int = 1) -> None:
        self.proposed += sign * weight.resident
        self.proposed_fixed += sign * weight.fixed
        if in_flight := self._in_flight.pop(name, 0) + sign * weight.resident:
            self._in_flight[name] = in_flight

    # --- usage ---

    def tables(self) -> Iterator[tuple[GroupId, QueueTable]]:
        machine: Callable[[GroupId], Any] = self.port.machine
        return ((group, machine(group)) for group in self.port.groups() if group)

    def divide_memory(self) -> None:
        partitions = max(1, len(self.port.groups()) - 1)
        self.resident_max = self.resident_bytes // partitions

    def _spills(self, group: GroupId) -> bool:
        return self.spills and self.port.moment(group).supports(features.BODY_FILES)

    def _excess(self, group: GroupId, table: QueueTable) -> int:
        """The memory that is about to be freed by sealing."""
        excess = table.shared.resident - self.resident_max
        return excess if excess > 0 and self._spills(group) else 0

    def used(self) -> dict[str, int]:
        """What the queues on this node will use of each limit, once they have spilled."""
        if self._used is None:
            memory = disk = 0
            for group, table in self.tables():
                shared = table.shared
                disk += shared.files.ledger.bytes + shared.resident
                if shared.bytes:
                    memory += shared.memory
                if shared.resident > self.resident_max:
                    memory -= self._excess(group, table)
            self._used = {MEMORY: memory, DISK: disk}
        return self._used

    def is_out_of_memory(self) -> bool:
        """Whether even the reserve is used up."""
        return self.used()[MEMORY] > self.memory_bytes

    def is_short_of_disk(self, group: GroupId) -> bool:
        """Whether a replica of the partition has no room for a large put to a long queue."""
        headroom = reserve_of(self.disk_bytes) // 2
        return any(one.setting == DISK for _, one in self._shortages(group, headroom, 0))

    def _share(self, setting: str, group: GroupId, usage: Usage) -> int:
        """What one queue uses of a limit."""
        if setting == DISK:
            return usage.sealed + usage.resident
        spills = usage.resident > self.resident_max and self._spills(group)
        return usage.fixed + (self.resident_max if spills else usage.resident)

    def _survey(self, setting: str, limit: int) -> _Survey:
        """`limit`, which may be another node's, decides which queues are short."""
        if (now := self.port.now()) >= self._surveys_until:
            self._surveys, self._surveys_until = {}, now + SURVEY_S
        survey = self._surveys.get((setting, limit))
        if survey is None:
            survey = self._surveys[setting, limit] = _Survey()
            # A put may weigh more than its estimate, and must still count towards the cap.
            short = 2 * allowance_of(limit)
            for group, table in self.tables():
                for name, queue in table.queues.items():
                    share = self._share(setting, group, queue.store.usage)
                    if share - _dedup_bytes(setting, queue) <= short:
                        survey.short_bytes += share
                    if share > survey.bytes:
                        survey.queue, survey.bytes = name, share
        return survey

    def _reached(self, memory: int, disk: int) -> list[tuple[str, int, int]]:
        """(setting, limit, free) of each reserve that this node reaches with more bytes in use."""
        used = self.used()
        limits = (
            (MEMORY, self.memory_bytes, self.memory_bytes - used[MEMORY] - memory),
            (DISK, self.disk_bytes, min(self.disk_bytes, self._disk_ceiling) - used[DISK] - disk),
        )
        return [(name, limit, free) for name, limit, free in limits if free < reserve_of(limit)]

    def _shortage(self, setting: str, limit: int, free: int) -> Shortage:
        survey = self._survey(setting, limit)
        return Shortage(setting, limit, free, survey.queue, survey.bytes)

    # --- admission ---

    def admit(
        self,
        group: GroupId,
        table: QueueTable,
        put: Put,
        weight: Weight,
        readable: Callable[[str], bool] | None = None,
    ) -> Failure | None:
        """Reserve room for a put, or return why it is refused. `readable` tells which queues the
        error may name."""
        if self._shortages(group, weight.resident, weight.fixed):
            count = len(put.rows)
            total = sum(map(size, put.rows))
            if obstacle := self._obstacle(group, table, put.queue, count, total):
                if (queue := table.queues.get(put.queue)) is not None:
                    queue.refused = (self.port.real_time_us(group), count, total)
                return self._full(*obstacle, readable)
            for (setting, _), survey in self._surveys.items():
                survey.short_bytes += _estimate(setting, count, total)
        self.reserve(put.queue, weight)
        return None

    def has_room(
        self, group: GroupId, table: QueueTable, name: str, count: int, total: int
    ) -> bool:
        """Whether `count` rows of `total` bytes would be admitted, whatever their options."""
        return self._obstacle(group, table, name, count, total) is None

    def limit_reached(
        self, group: GroupId, table: QueueTable, name: str, count: int, total: int
    ) -> str:
        """The setting that leaves no room for these rows, or ""."""
        obstacle = self._obstacle(group, table, name, count, total)
        return obstacle[1].setting if obstacle else ""

    def _obstacle(
        self, group: GroupId, table: QueueTable, name: str, count: int, total: int
    ) -> tuple[NodeId, Shortage] | None:
        """The shortage that refuses these rows."""
        queue = table.queues.get(name)
        capped: dict[NodeId, Shortage] = {}
        for node, shortage in self._shortages(group, _estimate(DISK, count, total), 0):
            setting = shortage.setting
            allowance = allowance_of(shortage.limit)
            more = _estimate(setting, count, total)
            share = more + self._in_flight.get(name, 0)
            if queue is not None:
                share += self._share(setting, group, queue.store.usage)
            if share - _dedup_bytes(setting, queue) > allowance:
                return node, shortage
            if share > min(CAPPED_BYTES, allowance // 4) and self._is_capped(shortage, more):
                capped[node] = shortage
        if len(capped) > 1 or (capped and len(self.port.members()) < 3):
            return next(iter(capped.items()))
        return None

    def _is_capped(self, shortage: Shortage, more: int) -> bool:
        """Whether the limit is used up, and short queues hold their whole part of it."""
        limit = shortage.limit
        cap = limit // 2 if shortage.setting == MEMORY else reserve_of(limit)
        return shortage.free < 0 and self._survey(shortage.setting, limit).short_bytes + more > cap

    def _shortages(
        self, group: GroupId, resident: int, fixed: int
    ) -> list[tuple[NodeId, Shortage]]:
        """The reserves, on any replica, that a put of this weight would use."""
        resident += self.proposed
        fixed += self.proposed_fixed
        own = self._reached(fixed if self._spills(group) else fixed + resident, resident)
        shortages = [(self.port.node, self._shortage(*one)) for one in own]
        for node, (until_s, report) in self._reported.items():
            if group in report.groups and self.port.now() < until_s:
                shortages += [(node, shortage) for shortage in report.shortages]
        return shortages

    def _full(
        self, node: NodeId, shortage: Shortage, readable: Callable[[str], bool] | None
    ) -> Failure:
        name = shortage.queue
        what = "memory" if shortage.setting == MEMORY else "disk space"
        text = f"{node} has too little {what} left for queues ({shortage.setting}={shortage.limit})"
        if not name:
            advice = "put less at once"
        elif readable is not None and not readable(name):
            advice = "another user's queue holds the most: have messages taken out of it"
        elif dead := self._dominant_dead_letters(name, shortage.setting):
            advice = (
                f"queue {name!r} holds {shortage.bytes} bytes, mostly in {dead} dead letters:"
                " redrive them, discard them with 'coterie queue purge --dead'"
            )
        else:
            advice = f"queue {name!r} holds {shortage.bytes} bytes: take messages out of it"
        return Failure(Code.FULL, f"{text}; {advice}, or raise the setting", (NOT_REMEMBERED,))

    def _dominant_dead_letters(self, name: str, setting: str) -> int:
        """The number of a queue's dead letters if they are most of what it uses, otherwise 0."""
        for _, table in self.tables():
            if (queue := table.queues.get(name)) is not None:
                store = queue.store
                dead = len(store.dead)
                if setting == MEMORY:
                    most = dead > len(store.waiting) + len(store.delayed)
                    most = most and dead * RECORD_BYTES > store.fresh.count
                else:
                    ready = store.bytes + store.length * ROW_BYTES
                    most = 2 * ready < store.usage.sealed + store.usage.resident
                return dead if most and dead > len(store.leased) else 0
        return 0

    def is_behind(self, group: GroupId, table: QueueTable, name: str, unwritten: int) -> bool:
        """Whether puts come faster than their bodies reach the disk. The longest queues wait
        first."""
        waiting, limit = unwritten + self.proposed, self.memory_bytes // UNWRITTEN_DIVISOR
        if waiting + table.shared.resident <= limit or not self._spills(group):
            return False
        queue = table.queues.get(name)
        long = queue is not None and 2 * queue.store.usage.resident > self.resident_max
        return waiting + self._excess(group, table) > (limit if long else 4 * limit)

    # --- other nodes ---

    def on_report(self, sender: NodeId, report: ReportShortage) -> None:
        if report.shortages:
            self._reported[sender] = self.port.now() + REPORT_TTL_S, report
        else:
            self._reported.pop(sender, None)

    def report(self) -> None:
        """Tell the leaders of this node's partitions when it has reached a reserve, or left it."""
        full, now = self._reached(0, 0), self.port.now()
        if full and self._told and now < self.report_at:
            return
        told, self._told = self._told, {}
        self.report_at = now + REPORT_S if full else float("inf")
        groups = tuple(group for group, _ in self.tables() if self._spills(group)) if full else ()
        for group in groups:
            leader = self.port.leader(group)[0]
            if leader is not None and leader != self.port.node:
                self._told[leader] = None
        for node in {**told, **self._told}:
            shortages = tuple(self._shortage(*one) for one in full) if node in self._told else ()
            self.port.send(node, ReportShortage(groups, shortages))


def reserve_of(limit: int) -> int:
    return min(limit // RESERVE_DIVISOR, RESERVE_MAX)


def allowance_of(limit: int) -> int:
    return min(limit // ALLOWANCE_DIVISOR, ALLOWANCE_BYTES)


def _estimate(setting: str, count: int, total: int) -> int:
    """What rows add to a queue's share. A producer that waits for room names no options."""
    return total + count * (MESSAGE_BYTES + RECORD_BYTES if setting == MEMORY else MESSAGE_BYTES)


def _dedup_bytes(setting: str, queue: Queue | None) -> int:
    """They outlast their messages, so no consumer could bring them under an allowance."""
    return queue.dedup.bytes if queue is not None and setting == MEMORY else 0
