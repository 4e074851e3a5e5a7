"""Decides which dead members `member wait` still waits for. Pure.

The cluster repairs itself without a member that stays silent. If that ended every wait, a rolling
restart with a bad setting would go on to the next node, and the next.
"""

from __future__ import annotations

from collections.abc import Collection, Sequence

from ...protocols.placement.messages import MemberRow


class Attendance:
    """Follows the list of members during one wait. The `named` ones are never excused.

    Another dead member is excused if it was dead from the start, if it never finished joining, if
    a new node has replaced it, or with `allows_dead`.
    """

    def __init__(self, named: Collection[str], allows_dead: bool) -> None:
        self.unknown = ""
        """Says which named node is no member, if there is one. It may be about to join."""
        self._named = named
        self._allows_dead = allows_dead
        self._first: set[str] | None = None
        """The nodes that had joined when the wait began."""
        self._seen_alive: set[str] = set()

    def update(self, rows: Sequence[MemberRow]) -> None:
        """Note the cluster's current members."""
        known = [row.node for row in rows]
        absent = [name for name in self._named if name not in known]
        self.unknown = f"no node {absent[0]!r}; there are {', '.join(known)}" if absent else ""
        joined = [row for row in rows if row.state == "member"]
        if self._first is None:
            self._first = {row.node for row in joined}
        self._seen_alive.update(row.node for row in joined if not row.is_dead)

    def missing(self, dead: Sequence[str]) -> list[str]:
        """Those of the `dead` members that are not excused."""
        lost = [node for node in dead if node in self._seen_alive]
        newcomers = self._seen_alive.difference(self._first or ())
        if self._allows_dead or len(lost) <= len(newcomers):
            lost = []
        return [node for node in dead if node in self._named or node in lost]
