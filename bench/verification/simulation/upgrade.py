"""A rolling upgrade: nodes begin at an older cluster version and are restarted one by one.

An old node is today's code that claims only the old version, so this tests what is gated on the
version in force. tests/compat runs the released code.
"""

from __future__ import annotations

from ....protocols.records import CLUSTER_VERSION
from .cluster import Cluster
from .node import SimulatedNode, engines_of


class RollingUpgrade:
    def __init__(self, cluster: Cluster) -> None:
        self._cluster = cluster
        self._scheduler = cluster.scheduler
        self._random = cluster.scenario.stream("upgrade")

    def start(self) -> None:
        """Some runs stay at the old version until the faults have stopped."""
        if self._cluster.installed_version < CLUSTER_VERSION:
            at = self._cluster.scenario.options.seconds * self._random.uniform(0.1, 1.1)
            self._scheduler.at(at, self._next)

    def _next(self) -> None:
        if self._scheduler.asleep:
            self._scheduler.at(self._scheduler.awake_s, self._next)
            return
        self._cluster.installed_version = CLUSTER_VERSION
        if outdated := self._outdated():
            self._random.choice(outdated).leave()
            self._scheduler.at(self._scheduler.now + self._random.uniform(0.1, 1.5), self._next)

    def _outdated(self) -> list[SimulatedNode]:
        nodes = self._cluster.nodes.values()
        return [node for node in nodes if node.up and node.version < CLUSTER_VERSION]

    def unfinished(self) -> str:
        """Name a replica that is not at the newest version, or return ""."""
        for engine in engines_of(self._cluster.nodes):
            for group, replica in engine.replicas.items():
                version = replica.moment.cluster_version
                if version < CLUSTER_VERSION and engine.identity.node in self._cluster.wanted:
                    return f"group {group} is at version {version} on {engine.identity.node}"
        return ""
