"""Selects the reports that belong to one cluster, and derives what all checks share."""

from __future__ import annotations

from collections import Counter
from collections.abc import Collection, Sequence

from ....protocols.plugin import CONTROL
from ..report import Report, newest_report
from .groups import GroupView
from .zones import dead_members, staying_zones

Node = tuple[str, str, Report | None]
"""Name, endpoint and status report (None if the node does not respond)."""


class Survey:
    """The cluster to which most responding nodes belong. At least one node must respond."""

    def __init__(
        self, nodes: Sequence[Node], earlier: Sequence[Node], slow: Collection[str]
    ) -> None:
        responses = [report for _, _, report in nodes if report]
        sizes = Counter(report.cluster for report in responses if report.cluster)
        self.first = max(responses, key=lambda report: sizes[report.cluster])
        cluster = self.first.cluster
        self.foreign = [r for r in responses if r.cluster not in (0, cluster)]
        self.reports = {r.node: r for r in responses if r.cluster in (0, cluster)}
        self.slow = [name for name, endpoint, report in nodes if not report and endpoint in slow]
        self.newest = newest_report(self.reports.values())
        self.partitions = max(r.placement.partitions for r in self.reports.values())
        self.avoid_leading = self.newest.placement.avoid_leading
        self.dead = dead_members(self.newest)
        self.zones = staying_zones(self.newest)
        before = [r for _, _, r in earlier or nodes if r and r.cluster == cluster]
        self.groups = [
            GroupView(number, self.reports, before, self.zones, self.dead)
            for number in range(self.partitions + 1)
        ]
        self.control = self.groups[CONTROL]
        self.members = self.control.members
        self.stopped = [
            name
            for name, _, report in nodes
            if not report and (name not in self.slow or name in self.dead)
        ]
        """The nodes that give no sign of running."""
