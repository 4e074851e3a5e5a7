"""Follows, in the nodes' status reports, the copying of body files to replicas that lack them."""

from __future__ import annotations

from collections.abc import Iterable

from ...protocols.plugin import GroupId
from .diagnosis.replicas import room_shortage
from .report import Report

MEBIBYTE = 1 << 20


class Refill:
    """A node that does not respond keeps the numbers of its last report."""

    def __init__(self) -> None:
        self._missing: dict[str, dict[GroupId, int]] = {}
        """Bytes, by node and group."""
        self._total: dict[str, int] = {}
        self._shortages: list[str] = []
        self.nodes: list[str] = []
        """The responding nodes that lack body files."""

    def update(self, reports: Iterable[Report]) -> bool:
        """Take a new sample. True if any replica lacks less than before."""
        advanced, self.nodes = False, []
        self._shortages = []
        for report in reports:
            if shortage := room_shortage(report):
                self._shortages.append(str(shortage))
            node = report.node
            groups = report.raft.groups
            missing = {number: group.missing_bodies for number, group in groups.items()}
            before = self._missing.get(node, {})
            advanced |= any(size < before.get(number, 0) for number, size in missing.items())
            self._missing[node] = missing
            self._total[node] = sum(group.body_bytes for group in groups.values())
            if any(missing.values()):
                self.nodes.append(node)
        self.nodes.sort()
        return advanced

    def lacks(self, node: str) -> bool:
        return any(self._missing.get(node, {}).values())

    @property
    def note(self) -> str:
        """Who copies, and how far it has come or why it waits; "" if nobody does."""
        if self._shortages:
            return min(self._shortages)
        if not self.nodes:
            return ""
        missing = sum(sum(self._missing[node].values()) for node in self.nodes)
        total = max(missing, sum(self._total[node] for node in self.nodes))
        return (
            f"copying message bodies to {', '.join(self.nodes)}:"
            f" {100 * (total - missing) // total} % of {total / MEBIBYTE:,.0f} MiB"
        )
