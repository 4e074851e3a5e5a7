"""Finds the home of a group, even one of which this node has no replica.

Raft reports the leader only to replicas. Other nodes remember the last home, and ask every member
while they know none or it is silent. The home then responds, and its followers redirect.
"""

from __future__ import annotations

from ..plugin import GroupId, NodeId, Port

REDIRECT_S = 0.02
"""Minimum interval between immediate retries, since two nodes may redirect to each other."""

SILENT_S = 0.08
"""A remembered home is doubted after this long, which is just before a cacher's first retry."""


class Routes:
    """The last known home of each group."""

    def __init__(self, port: Port) -> None:
        self._port = port
        self._known: dict[GroupId, NodeId] = {}
        self._awaited_since: dict[GroupId, float] = {}
        self._followed: dict[GroupId, float] = {}

    def targets(self, group: GroupId, awaits_response: bool) -> list[NodeId]:
        """Return the other nodes to which a request goes."""
        own = self._port.node
        leader, _ = self._port.leader(group)
        if leader is not None:
            return [leader] if leader != own else []
        now = self._port.now()
        if awaits_response:
            self._awaited_since.setdefault(group, now)
        if group in self._known and now < self._awaited_since.get(group, now) + SILENT_S:
            return [self._known[group]]
        return [member.node for member in self._port.members() if member.node != own]

    def known(self, group: GroupId) -> NodeId | None:
        """Return the last known home, without guessing."""
        return self._port.leader(group)[0] or self._known.get(group)

    def confirm(self, group: GroupId, home: NodeId) -> None:
        self._known[group] = home
        self._awaited_since.pop(group, None)

    def redirected(self, group: GroupId, sender: NodeId, home: NodeId, now: float) -> bool:
        """Learn from a redirect. True if the caller should retry at once."""
        known = self._known.get(group)
        if home and home not in (self._port.node, sender, known):
            self.confirm(group, home)
        elif known == sender:
            del self._known[group]
        else:
            return False
        if now < self._followed.get(group, 0.0) + REDIRECT_S:
            return False
        self._followed[group] = now
        return True
