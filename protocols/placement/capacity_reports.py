"""Carries the nodes' capacities to the leader of group 0, but only while partitions must move."""

from __future__ import annotations

from collections.abc import Callable

from ..plugin import FOREVER
from ..records import GroupId, NodeId
from .messages import Capacity, RoomReport

REPORT_S = 0.25
"""The least interval between a node's reports. It sends at least one a second."""

VALID_S = 3.0


def without_limits() -> RoomReport:
    return RoomReport(Capacity(), ())


class CapacityReports:
    """`own` makes this node's report."""

    def __init__(self, own: Callable[[], RoomReport] = without_limits) -> None:
        self.own = own
        self._sent_at = -FOREVER
        self._received: dict[NodeId, tuple[float, RoomReport]] = {}
        self._postponed: tuple[GroupId, ...] = ()
        self._postponed_until = -FOREVER

    def on_moves_wait(self, groups: tuple[GroupId, ...], now: float) -> None:
        self._postponed, self._postponed_until = groups, now + VALID_S

    def postponed(self, now: float) -> tuple[GroupId, ...]:
        """The groups whose moves do not fit, as the leader has last said."""
        return self._postponed if now < self._postponed_until else ()

    def take_due(self, now: float) -> RoomReport | None:
        """This node's report, unless it has just sent one."""
        if now < self._sent_at + REPORT_S:
            return None
        self._sent_at = now
        return self.own()

    def on_report(self, sender: NodeId, report: RoomReport, now: float) -> None:
        self._received[sender] = now, report

    def recent(self, now: float) -> dict[NodeId, RoomReport]:
        """The reports that still count. The others are forgotten."""
        received = self._received.items()
        self._received = {node: one for node, one in received if now < one[0] + VALID_S}
        return {node: report for node, (_, report) in self._received.items()}
