"""Decides whether a put fits within the memory and disk limits of its partition's nodes.

The last part of each limit is a reserve. Once queues reach it, only short ones accept puts, so a
backlog blocks nobody else. A follower that reaches it tells its leaders. The checks run before a
put is proposed, so a node can exceed a limit by the puts in flight at other leaders.
"""

from __future__ import annotations

from collections.abc import Callable, Iterator
from math import ceil
from typing import Any, NamedTuple

import msgspec

from ..body_files import VERSION
from ..errors import NOT_REMEMBERED, Code
from ..plugin import Failure, GroupId, NodeId, Port
from .messages import Put, ReportShortage, Shortage
from .records import MESSAGE_BYTES, size
from .table import QueueTable
from .usage import Usage

MEMORY, DISK = "queue_memory_bytes", "queue_disk_bytes"

UNLIMITED = 1 << 62

RESERVE_SHARE, RESERVE_MAX = 8, 256 << 20
"""The reserve is this fraction of a limit, up to a maximum."""

SHORT_SHARE = 8
"""A queue is short while it uses at most this fraction of the reserve. If short queues together
exceed the reserve, it is this fraction of what is still free."""

REFUSALS_MAX, REFUSAL_TTL_S = 1_024, 5.0
"""Queues whose last refused put is remembered, and for how long: other producers' rows may fit."""

RESIDENT_SHARE, CACHE_SHARE, BACKLOG_SHARE = 4, 16, 8
"""Fractions of the memory: for bodies, divided among the partitions; for blocks that were read;
and for bodies on their way to disk."""

SURVEY_S = 0.25
"""How long the result of visiting every queue is used."""

REPORT_S, REPORT_TTL_S = 1.0, 2.5

DISK_IS_BEHIND = Failure(Code.BUSY, "message bodies are waiting for the leader's disk; retry later")


class Weight(NamedTuple):
    """The estimated memory of a put: `resident` bytes can go to disk, and `fixed` cannot."""

    resident: int
    fixed: int

    def of(self, setting: str) -> int:
        """What it adds to a queue's share of a limit."""
        return self.resident + self.fixed if setting == MEMORY else self.resident


class _Survey(msgspec.Struct):
    """What short queues use of a resource together, and the largest queue."""

    short_bytes: int = 0
    queue: str = ""
    bytes: int = 0


class Quotas:
    """`disk_bytes` may be changed at any time. `spills` is False on a node without body files."""

    port: Port

    def __init__(self, memory_bytes: int) -> None:
        self.memory_bytes = memory_bytes
        self.disk_bytes = UNLIMITED
        self.spills = False
        self.resident_bytes = self.resident_max = memory_bytes // RESIDENT_SHARE
        """The bodies that the node, and each of its partitions, may keep in memory."""
        self.proposed = 0
        """The resident bytes of the puts in flight."""
        self.proposed_fixed = 0
        self.report_at = float("inf")
        self._used: dict[str, int] | None = None
        self._surveys: dict[tuple[str, int], _Survey] = {}
        self._surveys_until = 0.0
        self._overheads: dict[str, tuple[float, Weight]] = {}
        """By queue: an expiry, and the weight of a row of its last refused put without `size`."""
        self._reported: dict[NodeId, tuple[float, ReportShortage]] = {}
        self._told: dict[NodeId, None] = {}

    def forget_usage(self) -> None:
        """Call it before entries are applied."""
        self._used = None

    def reserve(self, weight: Weight, sign: int = 1) -> None:
        self.proposed += sign * weight.resident
        self.proposed_fixed += sign * weight.fixed

    # --- usage ---

    def tables(self) -> Iterator[tuple[GroupId, QueueTable]]:
        machine: Callable[[GroupId], Any] = self.port.machine
        return ((group, machine(group)) for group in self.port.groups() if group)

    def divide_memory(self) -> None:
        partitions = max(1, len(self.port.groups()) - 1)
        self.resident_max = self.resident_bytes // partitions

    def _spills(self, group: GroupId) -> bool:
        return self.spills and self.port.moment(group).cluster_version >= VERSION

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
                memory += shared.memory
                disk += shared.files.ledger.bytes + shared.resident
                if shared.resident > self.resident_max:
                    memory -= self._excess(group, table)
            self._used = {MEMORY: memory, DISK: disk}
        return self._used

    def is_out_of_memory(self) -> bool:
        """Whether even the reserve is used up."""
        return self.used()[MEMORY] > self.memory_bytes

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
            short = reserve_of(limit) // SHORT_SHARE
            for group, table in self.tables():
                for name, queue in table.queues.items():
                    share = self._share(setting, group, queue.store.usage)
                    if share <= short:
                        survey.short_bytes += share
                    if share > survey.bytes:
                        survey.queue, survey.bytes = name, share
        return survey

    def _reached(self, memory: int, disk: int) -> list[tuple[str, int, int]]:
        """(setting, limit, free) of each reserve that this node reaches with more bytes in use."""
        used = self.used()
        limits = (
            (MEMORY, self.memory_bytes, self.memory_bytes - used[MEMORY] - memory),
            (DISK, self.disk_bytes, self.disk_bytes - used[DISK] - disk),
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
        name, shortages = put.queue, self._shortages(group, weight)
        for node, shortage in shortages:
            if not self._is_short(shortage, group, table, name, weight):
                self._remember_overhead(put, weight)
                return _full(node, shortage, readable)
        if shortages:
            for setting, limit in dict.fromkeys((s.setting, s.limit) for _, s in shortages):
                self._survey(setting, limit).short_bytes += weight.of(setting)
        self.reserve(weight)
        return None

    def has_room(
        self, group: GroupId, table: QueueTable, name: str, count: int, total: int
    ) -> bool:
        """Whether `count` rows of `total` bytes would be admitted. They are taken to be like the
        last refused ones; otherwise a producer that waits for room would retry in a tight loop."""
        known = self._overheads.get(name)
        row = known[1] if known and self.port.now() < known[0] else Weight(MESSAGE_BYTES, 0)
        weight = Weight(count * row.resident + total, count * row.fixed)
        shortages = self._shortages(group, weight)
        return all(self._is_short(one, group, table, name, weight) for _, one in shortages)

    def _remember_overhead(self, put: Put, weight: Weight) -> None:
        count, resident = len(put.rows), weight.resident - sum(map(size, put.rows))
        row = Weight(ceil(resident / count), ceil(weight.fixed / count))
        self._overheads.pop(put.queue, None)
        self._overheads[put.queue] = self.port.now() + REFUSAL_TTL_S, row
        if len(self._overheads) > REFUSALS_MAX:
            del self._overheads[next(iter(self._overheads))]

    def _shortages(self, group: GroupId, weight: Weight) -> list[tuple[NodeId, Shortage]]:
        """The reserves, on any replica, that a put would use."""
        resident, fixed = weight.resident + self.proposed, weight.fixed + self.proposed_fixed
        own = self._reached(fixed if self._spills(group) else fixed + resident, resident)
        found = [(self.port.node, self._shortage(*one)) for one in own]
        for node, (until_s, report) in self._reported.items():
            if group in report.groups and self.port.now() < until_s:
                found += [(node, shortage) for shortage in report.shortages]
        return found

    def _is_short(
        self, shortage: Shortage, group: GroupId, table: QueueTable, name: str, weight: Weight
    ) -> bool:
        """Whether the queue may use the reserve for this put."""
        setting, reserve = shortage.setting, reserve_of(shortage.limit)
        queue, more = table.queues.get(name), weight.of(setting)
        own = more + (self._share(setting, group, queue.store.usage) if queue is not None else 0)
        if own > reserve // SHORT_SHARE:
            return False
        crowded = self._survey(setting, shortage.limit).short_bytes + more > reserve
        return not crowded or own <= shortage.free // SHORT_SHARE

    def is_behind(self, group: GroupId, table: QueueTable, name: str, unwritten: int) -> bool:
        """Whether puts come faster than their bodies reach the disk. The longest queues wait
        first."""
        waiting, limit = unwritten + self.proposed, self.memory_bytes // BACKLOG_SHARE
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
    return min(limit // RESERVE_SHARE, RESERVE_MAX)


def _full(node: NodeId, shortage: Shortage, readable: Callable[[str], bool] | None) -> Failure:
    what = "memory" if shortage.setting == MEMORY else "disk space"
    text = f"{node} has too little {what} left for queues ({shortage.setting}={shortage.limit})"
    if not shortage.queue:
        advice = "put less at once"
    elif readable is None or readable(shortage.queue):
        advice = f"queue {shortage.queue!r} holds {shortage.bytes} bytes: take messages out of it"
    else:
        advice = "another user's queue holds the most: have messages taken out of it"
    return Failure(Code.FULL, f"{text}; {advice}, or raise the setting", (NOT_REMEMBERED,))
