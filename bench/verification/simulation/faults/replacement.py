"""An operator who replaces one disk after another and trusts only `/health`.

The other disk faults inspect every replica before they destroy data. This operator starts a pass
when all nodes report healthy, and wipes the next node as soon as the previous one does. If a node
reports healthy too early, a group loses its quorum and the run does not converge.
"""

from __future__ import annotations

import random

from ..node import SimulatedNode
from .injector import Faults

POLL_S = 0.02
BREAK_MAX_S = 2.0
"""Between passes, other faults get a chance to destroy data or change the membership."""


class DiskReplacer:
    def __init__(self, faults: Faults, source: random.Random) -> None:
        self._faults = faults
        self._random = source
        self._remaining: list[SimulatedNode] = []

    def start(self) -> None:
        """Begin a pass over all nodes as soon as possible."""
        faults = self._faults
        nodes = list(faults.cluster.nodes.values())
        if self._may_begin(nodes) and not any(node.health_problems() for node in nodes):
            faults.membership.replacing_disks = faults.membership.unhealed = True
            self._remaining = self._random.sample(nodes, len(nodes))
            self._replace_next()
        else:
            faults.later(self._poll_s(), self.start)

    def _may_begin(self, nodes: list[SimulatedNode]) -> bool:
        """The operator knows the cluster's size and its own membership changes. Damage that no
        node has read yet is invisible to any health check, and would be a second lost disk."""
        return (
            len(nodes) >= 3
            and not self._faults.membership.changing()
            and not any(node.storage.suspect for node in nodes)
        )

    def _replace_next(self) -> None:
        faults, node = self._faults, self._remaining.pop()
        faults.count("replace_after_health", node.name)
        if node.up:
            node.crash()
        node.wipe()
        faults.cluster.restart(node)
        self._await_health(node)

    def _await_health(self, node: SimulatedNode) -> None:
        faults = self._faults
        if node.health_problems():
            faults.later(self._poll_s(), lambda: self._await_health(node))
        elif self._remaining:
            self._replace_next()
        else:
            faults.membership.replacing_disks = False
            faults.later(self._random.random() * BREAK_MAX_S, self.start)

    def _poll_s(self) -> float:
        scheduler = self._faults.scheduler
        return scheduler.awake_s - scheduler.now + POLL_S
