"""Decides whether a put fits within the memory and disk limits of its partition's nodes.

The last part of each limit is a reserve. Once queues reach it, only short ones accept puts, so a
backlog blocks nobody else. A follower that reaches it tells its leaders. The checks run before a
put is proposed, so a node can exceed a limit by the puts in flight at other leaders.
"""

from __future__ import annotations

from collections.abc import Callable, Iterator
from typing import Any, NamedTuple

import msgspec

from ..body_files import VERSION
from ..errors import NOT_REMEMBERED, Code
from ..plugin import Failure, GroupId, NodeId, Port
from .messages import ReportShortage, Shortage
from .table import QueueTable
from .usage import Usage

MEMORY, DISK = "queue_memory_bytes", "queue_disk_bytes"

UNLIMITED = 1 << 62

RESERVE_SHARE, RESERVE_MAX = 8, 256 << 20
"""The reserve is this fraction of a limit, up to a maximum."""

SHORT_SHARE = 8
"""A queue is short while it uses at most this fraction of the reserve."""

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


class _Survey(msgspec.Struct):
    """One resource at `at_s`: what short queues use together, and the largest queue."""

    at_s: float = -SURVEY_S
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
        self._surveys = {MEMORY: _Survey(), DISK: _Survey()}
        self._reported: dict[NodeId, tuple[float, tuple[GroupId, ...], Shortage]] = {}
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
                memory += shared.bytes
                disk += shared.files.ledger.bytes + shared.resident
                if shared.resident > self.resident_max:
                    memory -= self._excess(group, table)
            self._used = {MEMORY: memory, DISK: disk}
        return self._used

    def _limit(self, setting: str) -> int:
        return self.memory_bytes if setting == MEMORY else self.disk_bytes

    def _reserve(self, setting: str) -> int:
        return min(self._limit(setting) // RESERVE_SHARE, RESERVE_MAX)

    def _share(self, setting: str, group: GroupId, usage: Usage) -> int:
        """What one queue uses of a limit."""
        if setting == DISK:
            return usage.sealed + usage.resident
        spills = usage.resident > self.resident_max and self._spills(group)
        return usage.fixed + (self.resident_max if spills else usage.resident)

    def _survey(self, setting: str) -> _Survey:
        survey, now = self._surveys[setting], self.port.now()
        if now >= survey.at_s + SURVEY_S:
            survey = self._surveys[setting] = _Survey(now)
            short = self._reserve(setting) // SHORT_SHARE
            for group, table in self.tables():
                for name, queue in table.queues.items():
                    share = self._share(setting, group, queue.store.usage)
                    if share <= short:
                        survey.short_bytes += share
                    if share > survey.bytes:
                        survey.queue, survey.bytes = name, share
        return survey

    def _shortage(self, setting: str) -> Shortage:
        survey = self._survey(setting)
        return Shortage(setting, self._limit(setting), survey.queue, survey.bytes)

    # --- admission ---

    def refusal(
        self,
        group: GroupId,
        table: QueueTable,
        name: str,
        weight: Weight,
        readable: Callable[[str], bool] | None = None,
    ) -> Failure | None:
        """Why a put does not fit. `readable` tells which queues the error may name."""
        used, resident = self.used(), weight.resident + self.proposed
        fixed = weight.fixed + self.proposed_fixed
        memory = fixed if self._spills(group) else fixed + resident
        for setting, more in ((MEMORY, memory), (DISK, resident)):
            full = used[setting] + more > self._limit(setting) - self._reserve(setting)
            if full and not self._fits_reserve(setting, group, table, name, weight):
                return _full(self.port.node, self._shortage(setting), readable)
        for node, (until_s, groups, shortage) in self._reported.items():
            full = group in groups and self.port.now() < until_s
            if full and not self._fits_reserve(shortage.setting, group, table, name, weight):
                return _full(node, shortage, readable)
        return None

    def _fits_reserve(
        self, setting: str, group: GroupId, table: QueueTable, name: str, weight: Weight
    ) -> bool:
        queue, reserve = table.queues.get(name), self._reserve(setting)
        more = weight.resident + (weight.fixed if setting == MEMORY else 0)
        own = self._share(setting, group, queue.store.usage) if queue is not None else 0
        survey = self._survey(setting)
        if own + more > reserve // SHORT_SHARE or survey.short_bytes + more > reserve:
            return False
        survey.short_bytes += more
        return True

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
        if report.shortage is None or report.shortage.setting not in self._surveys:
            self._reported.pop(sender, None)
        else:
            self._reported[sender] = self.port.now() + REPORT_TTL_S, report.groups, report.shortage

    def report(self) -> None:
        """Tell the leaders of this node's partitions when it has reached a reserve, or left it."""
        used, now = self.used(), self.port.now()
        full = [s for s in used if used[s] > self._limit(s) - self._reserve(s)]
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
            shortage = self._shortage(full[0]) if node in self._told else None
            self.port.send(node, ReportShortage(groups, shortage))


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
