"""The node that the cluster grew from loses its disk, and nobody reaches it for a while.

It has the settings that `coterie init` gives a single node, so it must wait through any silence.
"""

from __future__ import annotations

import random

from ..node import SimulatedNode
from .injector import Faults

SHARE = 0.2
"""Of the runs with mixed faults."""

POLL_S = 0.1

OPERATOR_S = 3.0
"""This long after the silence, the operator updates the node's peers. A node with its own key
waits for that."""


class FirstDiskLoss:
    def __init__(self, faults: Faults, source: random.Random) -> None:
        self._faults = faults
        self._random = source

    def start(self) -> None:
        if self._random.random() < SHARE:
            self._faults.later(self._random.random() * self._faults.end_s / 2, self._inject)

    def _inject(self) -> None:
        faults, cluster, scheduler = self._faults, self._faults.cluster, self._faults.scheduler
        if scheduler.asleep or not faults.membership.fully_replicated():
            faults.later(scheduler.awake_s - scheduler.now + POLL_S, self._inject)
            return
        node = cluster.nodes[min(cluster.nodes)]
        faults.count("replace_first_disk", node.name)
        faults.membership.unhealed = True
        cluster.without_peers, cluster.used_bootstrap_file = node, True
        until_s = scheduler.now + self._random.choice((0.0, 2.0, 6.0, 6.0))
        for peer in cluster.nodes:
            if peer != node.name:
                faults.network.cut_both(node.name, peer, until_s)
        node.crash()
        node.wipe()
        cluster.restart(node)
        scheduler.at(min(until_s + OPERATOR_S, faults.end_s), self._update_peers, node)

    def _update_peers(self, node: SimulatedNode) -> None:
        cluster = self._faults.cluster
        cluster.without_peers = None
        if node.engine is not None and node.engine.log.configuration() is None:
            cluster.power_cycle(node)
