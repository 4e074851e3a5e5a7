"""Limits the votes of a restarted replica, whose disk may be an older copy of itself.

Such a replica has forgotten votes and acknowledgements, and cannot tell. Its vote could elect a
leader that lacks committed entries. So until a leader has caught it up, it first learns the logs
of the other voters from their pre-vote requests, and supports only the most up-to-date one.

If too few voters are reachable, it trusts its disk after a grace period: otherwise a bare majority
could never restart. A replica that has proof of a rollback gets no such grace.
"""

from __future__ import annotations

from collections.abc import Sequence

from ..records import NodeId

Position = tuple[int, int]
"""(term, index) of a log's last entry. Greater is more up to date."""


class VoteGuard:
    def __init__(self, grace_s: float) -> None:
        self.rolled_back = False
        self._grace_s = grace_s
        self._logs: dict[NodeId, Position] = {}
        self._waiting_since: float | None = None

    def on_leader(self) -> None:
        """A leader is alive, so the logs seen so far become stale."""
        self._logs.clear()
        self._waiting_since = None

    def on_candidate(self, node: NodeId, log: Position) -> None:
        self._logs[node] = log

    def permits(self, log: Position, others: Sequence[NodeId] | None, now: float) -> bool:
        """Whether to support a candidate with `log`. `others` are the other voters, if known."""
        if self._waiting_since is None:
            self._waiting_since = now
        if not self.rolled_back and now >= self._waiting_since + self._grace_s:
            return True
        if others is None or any(seen > log for seen in self._logs.values()):
            return False
        # Every past quorum that included this replica must have another member among those seen.
        needed = min(len(others), len(others) // 2 + 1)
        return sum(node in self._logs for node in others) >= needed
