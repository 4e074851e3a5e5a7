"""Passes the groups that this node leads to the nodes that should lead them."""

from __future__ import annotations

from collections.abc import Sequence

from ..plugin import CONTROL, GroupId, NodeId
from .groups import Groups
from .machine import PlacementTable

GIVE_WAY_S = 0.5
"""How long a node keeps a group that it should not lead, if another voter is fit."""


class LeaderTransfers:
    """`return_s` is how long a preferred leader must be healthy to get its partition back."""

    def __init__(self, groups: Groups, return_s: float) -> None:
        self._groups = groups
        self._return_s = return_s
        self._ready_since: dict[GroupId, float] = {}
        """Since when each group has had a successor."""
        self._attempts: dict[GroupId, int] = {}
        self._returned_at = 0.0

    def reset(self, group: GroupId) -> None:
        self._ready_since.pop(group, None)
        self._attempts.pop(group, None)

    def review(self, table: PlacementTable, us: NodeId, now: float) -> None:
        for group in self._groups.led():
            successor = self._successor(table, us, group)
            if successor is None:
                self._ready_since.pop(group, None)
                continue
            since = self._ready_since.setdefault(group, now)
            if now >= self._due_at(group, since, table.avoids_leading(us)):
                self._returned_at = now
                self._attempts[group] = self._attempts.get(group, 0) + 1
                del self._ready_since[group]
                self._groups.transfer_leadership(group, successor)

    def _successor(self, table: PlacementTable, us: NodeId, group: GroupId) -> NodeId | None:
        """A leader that lacks body files or a plugin, or cannot check permissions, gives way to any
        fit voter. So does one that avoids leading, but not to another such node."""
        groups, row = self._groups, table.groups.get(group)
        lacks = not (groups.may_lead(group) if group == CONTROL else groups.is_complete(group))
        if not lacks and not table.avoids_leading(us):
            preferred = [n for n in row.nodes[:1] if not table.avoids_leading(n)] if row else []
            return self._first_fit(group, preferred)
        nodes = row.nodes if row else tuple(groups.known())
        if lacks:
            return self._first_fit(group, sorted(nodes, key=table.avoids_leading))
        return groups.fittest(group, [node for node in nodes if not table.avoids_leading(node)])

    def _first_fit(self, group: GroupId, nodes: Sequence[NodeId]) -> NodeId | None:
        return next((node for node in nodes if self._groups.is_fit_to_lead(group, node)), None)

    def _due_at(self, group: GroupId, since: float, avoids_leading: bool) -> float:
        if not self._groups.is_complete(group):
            return since + GIVE_WAY_S
        if avoids_leading:  # Each failed transfer has held up the group's writes.
            return since + min(self._return_s, GIVE_WAY_S * (1 + self._attempts.get(group, 0)) ** 2)
        # At most one per second, to avoid a burst of elections after a restart.
        return max(since + self._return_s, self._returned_at + min(1, self._return_s))
