"""Finds the home of a group, even one of which this node has no replica.

Routes are guesses that redirects correct. Without a guess, members are tried round-robin.
"""

from __future__ import annotations

from ..plugin import GroupId, NodeId, Port

REDIRECT_S = 0.02
"""Minimum interval between immediate retries, since two nodes may redirect to each other."""


class Routes:
    """The last known home of each group."""

    def __init__(self, port: Port) -> None:
        self._port = port
        self._known: dict[GroupId, NodeId] = {}
        self._turn: dict[GroupId, int] = {}
        self._followed: dict[GroupId, float] = {}

    def home(self, group: GroupId) -> NodeId | None:
        """Return the node to try; None if there is none but this one."""
        own = self._port.node
        leader, _ = self._port.leader(group)
        if leader is not None:
            return leader if leader != own else None
        known = self._known.get(group)
        if known is not None:
            return known
        members = [member.node for member in self._port.members() if member.node != own]
        if not members:
            return None
        turn = self._turn[group] = self._turn.get(group, group) + 1
        return members[turn % len(members)]

    def known(self, group: GroupId) -> NodeId | None:
        """Return the last known home, without guessing."""
        return self._port.leader(group)[0] or self._known.get(group)

    def confirm(self, group: GroupId, home: NodeId) -> None:
        self._known[group] = home

    def redirected(self, group: GroupId, sender: NodeId, home: NodeId, now: float) -> bool:
        """Learn from a redirect. True if the caller should retry at once."""
        if home and home != self._port.node and home != sender:
            self._known[group] = home
        elif self._known.get(group) == sender:
            del self._known[group]
        if now < self._followed.get(group, 0.0) + REDIRECT_S:
            return False
        self._followed[group] = now
        return True
