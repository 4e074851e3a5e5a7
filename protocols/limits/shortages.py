"""Tells every node which limits of bytes the other nodes are short of.

A node measures all of its memory, because a count for each kind of state would miss a kind.
Queues and caches count what they use of the disk and of the operator's settings.
Nodes differ in size, so no state machine knows these limits. A leader decides by the reports of a
group's replicas (`admission.py`).
"""

from __future__ import annotations

from collections.abc import Callable

from ..plugin import CONTROL, FOREVER, GroupId, Message, NodeId, Port, Shortage
from .catalog import MEMORY, RESERVE_DIVISOR, allowance_of

DELAY_S = 1.0
"""Requests in transit take memory too. A shortage that has lasted this long is due to stored data.
"""

REPORT_S, REPORT_TTL_S = 1.0, 2.5


class Level(Message, frozen=True):
    """A node's use of a limit, in bytes. `limit` includes the `reserve`, and is 0 for none."""

    used: int = 0
    limit: int = 0
    reserve: int = 0

    @property
    def is_short(self) -> bool:
        return 0 < self.limit < self.used + self.reserve

    @property
    def is_exhausted(self) -> bool:
        return 0 < self.limit < self.used

    def shortage(self, node: NodeId, limit: str, has_lasted: bool = True) -> Shortage:
        allowance = allowance_of(self.reserve * RESERVE_DIVISOR)
        return Shortage(node, limit, self.reserve, allowance, self.is_exhausted, has_lasted)


Levels = Callable[[], dict[str, Level]]
"""Returns the levels of the limits that a plugin counts, by name."""


class ReportShortages(Message, frozen=True, tag=27):
    """Each limit that the sender is short of. It replaces the sender's previous report.

    The measured `memory` concerns `groups`, which are empty unless it is short.
    The `counted` limits concern `partitions`.
    """

    groups: tuple[GroupId, ...]
    memory: Level
    has_lasted: bool
    partitions: tuple[GroupId, ...] = ()
    counted: tuple[tuple[str, Level], ...] = ()

    def of(self, sender: NodeId, group: GroupId) -> list[Shortage]:
        counted = self.counted if group in self.partitions else ()
        found = [level.shortage(sender, limit) for limit, level in counted]
        if group in self.groups:
            found.append(self.memory.shortage(sender, MEMORY.name, self.has_lasted))
        return found


class Shortages:
    """Keeps the other nodes' reports, and sends those of this node."""

    port: Port

    def __init__(self) -> None:
        self.memory = Level()
        self.report_at = FOREVER
        self._short_since = FOREVER
        self._plugins: dict[str, Levels] = {}
        self._reported: dict[str, dict[str, bool]] = {}
        """By plugin: the limits in the last report, and whether each was exhausted."""
        self._received: dict[NodeId, tuple[float, ReportShortages]] = {}

    @property
    def may_exist(self) -> bool:
        """A quick test for hot paths. If it is false, `of` finds nothing."""
        return self._short_since < FOREVER or bool(self._received)

    def on_measured(self, memory: Level, now: float) -> None:
        before, self.memory = self.memory, memory
        if (memory.is_short, memory.is_exhausted) != (before.is_short, before.is_exhausted):
            self._short_since = min(self._short_since, now) if memory.is_short else FOREVER
            self.report_at = now

    def on_counted(self, plugin: str, levels: Levels) -> None:
        """Report at once if a limit of this plugin has become short, exhausted or free."""
        self._plugins[plugin] = levels
        if _states(levels()) != self._reported.get(plugin, {}):
            self.report_at = self.port.now()

    def on_report(self, sender: NodeId, report: ReportShortages) -> None:
        if report.groups or report.counted:
            self._received[sender] = self.port.now() + REPORT_TTL_S, report
        else:
            self._received.pop(sender, None)

    def report(self) -> None:
        """Tell every member, so that a new leader knows at once. Call it at `report_at`."""
        port, counted = self.port, []
        for plugin, count in self._plugins.items():
            levels = count()
            self._reported[plugin] = _states(levels)
            counted += [(limit, level) for limit, level in levels.items() if level.is_short]
        report = ReportShortages(
            groups=tuple(port.groups()) if self.memory.is_short else (),
            memory=self.memory,
            has_lasted=self._has_lasted(),
            partitions=tuple(one for one in port.groups() if counted and one != CONTROL),
            counted=tuple(counted),
        )
        self.report_at = port.now() + REPORT_S if self.memory.is_short or counted else FOREVER
        for member in port.members():
            if member.node != port.node:
                port.send(member.node, report)

    def of(self, group: GroupId) -> list[Shortage]:
        """The shortages of a group's other replicas, and that of this node's memory."""
        found = []
        if self.memory.is_short:
            found.append(self.memory.shortage(self.port.node, MEMORY.name, self._has_lasted()))
        for node, (until_s, report) in list(self._received.items()):
            if self.port.now() < until_s:
                found += report.of(node, group)
            else:
                del self._received[node]
        return found

    def of_memory(self, group: GroupId) -> Shortage | None:
        """The worst shortage of measured memory among a group's replicas."""
        found = [one for one in self.of(group) if one.limit == MEMORY.name]
        return max(found, key=lambda one: (one.is_exhausted, one.has_lasted), default=None)

    def _has_lasted(self) -> bool:
        return self.port.now() >= self._short_since + DELAY_S


def _states(levels: dict[str, Level]) -> dict[str, bool]:
    return {limit: level.is_exhausted for limit, level in levels.items() if level.is_short}
