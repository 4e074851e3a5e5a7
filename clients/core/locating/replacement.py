"""Detects that another cluster now serves the client's endpoints, after a wipe or a restore.

`Locate` carries no cluster id, so any cluster responds to it. One foreign node proves nothing: its
address may have been reused, or it alone may have been set up anew.
"""

from __future__ import annotations

from ..policy import LONG_AGO
from ..sending.nodes import Nodes

RESPONSES_MIN = 5
"""A node counts as foreign after this many responses with no word of our own leader between."""


class ReplacementDetector:
    """Once `endpoints` is not empty, the driver must fail all calls and start a new core."""

    def __init__(self, nodes: Nodes, session_ttl_s: float) -> None:
        self.endpoints: list[str] = []
        self.certain = False
        """Most nodes are foreign, so the new core may use their cluster."""
        self._nodes = nodes
        self._ttl_s = session_ttl_s

    def on_foreign_response(self, endpoint: str, now: float) -> None:
        nodes = self._nodes
        nodes.foreign[endpoint] = nodes.foreign.get(endpoint, 0) + 1
        nodes.on_foreign_response(endpoint)
        known = nodes.distinct()
        foreign = [one for one in known if nodes.foreign.get(one, 0) >= RESPONSES_MIN]
        # At the end of a tunnel, the members' own addresses may be those of another cluster.
        is_configured = any(one in nodes.foreign for one in nodes.configured)
        self.certain = 2 * len(foreign) > len(known) and is_configured
        silent = now - max(nodes.responded_at.values(), default=LONG_AGO) > self._ttl_s
        # Before settling for a minority, give the other nodes time to be counted.
        if self.certain or (silent and nodes.foreign[endpoint] >= 3 * RESPONSES_MIN):
            self.endpoints = foreign

    def describe(self) -> str:
        found = f"a different cluster now responds at {', '.join(self.endpoints)}"
        if self.certain:
            return (
                f"{found}: ours was replaced or restored. Locks and leases are lost, and fencing "
                "tokens may repeat unless it was restored; further calls use the new cluster"
            )
        return f"{found}, and ours is silent; if it was replaced or restored, create a new client"
