"""Tracks peers that belong to another cluster.

A frame with a peer's name and another cluster id is only a suspicion: unrelated clusters use the
same names and may send to a reused port. The node then keeps introducing itself to its peers. The
real peer's response clears the suspicion, and foreign peers learn of the conflict in turn.
"""

from __future__ import annotations

from dataclasses import dataclass

from ...records import NodeId

CONFIRM_S = 1.0
FORGET_S = 10.0
WARN_EVERY_S = 30.0


@dataclass
class _Sighting:
    cluster: int
    last_at: float
    warn_at: float
    confirmed: bool = False


class ForeignPeers:
    def __init__(self) -> None:
        self._sightings: dict[NodeId, _Sighting] = {}

    def seen(self, node: NodeId, cluster: int, now: float) -> bool:
        """Record a foreign frame. Returns whether a warning is due."""
        sighting = self._sightings.setdefault(node, _Sighting(cluster, now, now + CONFIRM_S))
        sighting.cluster, sighting.last_at = cluster, now
        if now < sighting.warn_at:
            return False
        sighting.confirmed, sighting.warn_at = True, now + WARN_EVERY_S
        return True

    def clear(self, node: NodeId) -> None:
        """The peer is in our cluster, or empty."""
        self._sightings.pop(node, None)

    def any_recent(self, now: float) -> bool:
        """Forget peers that fell silent, and return whether any suspicion remains."""
        self._sightings = {n: s for n, s in self._sightings.items() if now < s.last_at + FORGET_S}
        return bool(self._sightings)

    def confirmed(self) -> dict[NodeId, int]:
        """The cluster id of each foreign peer."""
        return {node: s.cluster for node, s in self._sightings.items() if s.confirmed}
