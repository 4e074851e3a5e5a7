"""Admits operations by the memory that the nodes measure.

A count for each kind of state would miss a kind. So each node measures all of its memory, and
tells its peers while it is *short*: only a reserve is left below its limit. A leader then refuses
the operations that add state to a group with such a replica, apart from those of small users. Once
the reserve is used up, the node is *exhausted*, and small users are refused too.

Requests in transit take memory too. So at first a shortage only delays operations, which lets
those requests drain.
"""

from __future__ import annotations

from ..errors import NOT_REMEMBERED, OVERLOADED, Code
from ..plugin import CONTROL, FOREVER, Failure, GroupId, MemoryShortage, Message, NodeId, Port
from ..traits import ADDS_STATE
from .catalog import ALLOWANCE_BYTES, MEMORY
from .space import REPORT_S, Shortages

DELAY_S = 1.0
"""A shortage that has lasted this long is due to stored data."""

SMALL_USERS = 16
"""So many fit into the reserve if each takes its whole allowance."""


class MemoryUse(Message, frozen=True):
    """The bytes that a node has measured, without its buffers. `limit` includes the `reserve`."""

    used: int = 0
    limit: int = 0
    reserve: int = 0

    @property
    def is_short(self) -> bool:
        return 0 < self.limit < self.used + self.reserve

    @property
    def is_exhausted(self) -> bool:
        return 0 < self.limit < self.used


class ReportMemory(Message, frozen=True, tag=27):
    """The sender is short of memory, and holds these groups. Without groups, it no longer is."""

    groups: tuple[GroupId, ...]
    use: MemoryUse
    has_lasted: bool


class MemoryShortages:
    """Knows which replicas are short of memory, and tells the other nodes when this one is."""

    port: Port

    def __init__(self) -> None:
        self.use = MemoryUse()
        self.report_at = FOREVER
        self._short_since = FOREVER
        self._reports = Shortages[ReportMemory]()

    @property
    def may_exist(self) -> bool:
        """A quick test for hot paths. If it is false, no group has a shortage."""
        return self._short_since < FOREVER or bool(self._reports.reported)

    def on_measured(self, use: MemoryUse, now: float) -> None:
        before, self.use = self.use, use
        if (use.is_short, use.is_exhausted) != (before.is_short, before.is_exhausted):
            self._short_since = min(self._short_since, now) if use.is_short else FOREVER
            self.report_at = now

    def on_report(self, sender: NodeId, report: ReportMemory) -> None:
        self._reports.on_report(sender, self.port.now(), report.groups, report)

    def report(self) -> None:
        """Tell every member, so that a new leader knows at once. Call it at `report_at`."""
        port, is_short = self.port, self.use.is_short
        self.report_at = port.now() + REPORT_S if is_short else FOREVER
        report = ReportMemory(
            tuple(port.groups()) if is_short else (), self.use, self._has_lasted()
        )
        for member in port.members():
            if member.node != port.node:
                port.send(member.node, report)

    def of(self, group: GroupId) -> MemoryShortage | None:
        """The worst shortage among the replicas of a group that this node holds."""
        reports = self._reports.of(group, self.port.now())
        found = [_shortage(node, one.use, one.has_lasted) for node, one in reports]
        if self.use.is_short:
            found.append(_shortage(self.port.node, self.use, self._has_lasted()))
        return max(found, key=lambda one: (one.is_exhausted, one.has_lasted), default=None)

    def _has_lasted(self) -> bool:
        return self.port.now() >= self._short_since + DELAY_S


def _shortage(node: NodeId, use: MemoryUse, has_lasted: bool) -> MemoryShortage:
    allowance = min(use.reserve // SMALL_USERS, ALLOWANCE_BYTES)
    return MemoryShortage(node, use.is_exhausted, has_lasted, allowance)


def advice_for(kind: type) -> str:
    """The further step if a plugin has not said whether this message adds state."""
    if kind in ADDS_STATE:
        return ""
    return f"if {kind.__name__} frees state, its plugin must declare adds_state=False for it"


def refusal_for(shortage: MemoryShortage, group: GroupId, advice: str = "") -> Failure:
    """The response to an operation that may not add state. `advice` is a further step."""
    text = f"{shortage.node} is short of memory; {MEMORY.step}{advice and '; '}{advice}"
    if not shortage.has_lasted:
        return Failure(Code.BUSY, text, (OVERLOADED,))
    # Only after BUSY does every client withdraw a request to group 0, whose copy may yet arrive.
    return Failure(Code.BUSY if group == CONTROL else Code.FULL, text, (NOT_REMEMBERED,))
