"""A rolling upgrade: nodes begin at an older cluster version and are restarted one by one.

In some runs, some or all of them go back, and are upgraded again. In the end the operator finishes
the upgrade. The cluster version must not rise before that.

An old node is today's code that claims only the old version, so this tests what is gated on the
version in force. tests/compat runs the released code.
"""

from __future__ import annotations

from ....protocols.errors import Code
from ....protocols.placement.messages import FinishUpgrade
from ....protocols.plugin import CONTROL, Failure, Result
from .cluster import Cluster
from .node import SimulatedNode, engines_of
from .raw_client import RawClient
from .violation import Violation


class RollingUpgrade:
    def __init__(self, cluster: Cluster, reached: set[str]) -> None:
        self._cluster = cluster
        self._reached = reached
        self._scheduler = cluster.scheduler
        self._random = source = cluster.scenario.stream("upgrade")
        self.operator = RawClient(cluster, "operator2", source)
        self._old = cluster.installed_version
        self._new = cluster.scenario.deployment.last_version
        self._passes = [self._new]
        """The versions that are still to be installed, in order."""
        self._is_finishing = False

    def start(self) -> None:
        """Some runs stay at the old version until the faults have stopped."""
        if self._old < self._new:
            share = self._random.uniform(0.1, 1.1)
            if share < 0.6:
                self._passes += (self._old, self._new)
            self._scheduler.at(self._cluster.scenario.options.seconds * share, self._next)

    def _next(self) -> None:
        if self._scheduler.asleep:
            self._scheduler.at(self._scheduler.awake_s, self._next)
            return
        in_force = self._versions_in_force()
        if not self._is_finishing and max(in_force, default=0) > self._old:
            raise Violation("the cluster version rose before the operator finished the upgrade")
        if in_force:  # or the new nodes could create the cluster
            self._step()
        if self._passes:
            self._scheduler.at(self._scheduler.now + self._random.uniform(0.1, 1.2), self._next)

    def _step(self) -> None:
        """Restart one node. The operator may go back, or try to finish, before the last one."""
        version = self._cluster.installed_version = self._passes[0]
        if others := self._running_other_than(version):
            node = self._random.choice(others)
            if version < node.version:
                self._reached.add("node_rolled_back")
            node.leave()
        is_early = self._random.random() < 0.15
        is_last = len(self._passes) == 1
        if is_last and not self._is_finishing and (is_early or not others):
            self.finish()
        if not others or (is_early and not is_last):
            del self._passes[0]

    def _running_other_than(self, version: int) -> list[SimulatedNode]:
        return [n for n in self._cluster.nodes.values() if n.up and n.version != version]

    def _versions_in_force(self) -> list[int]:
        replicas = [r for e in engines_of(self._cluster.nodes) for r in e.replicas.values()]
        return [replica.moment.cluster_version for replica in replicas if replica.versions]

    def finish(self) -> None:
        """Ask the cluster to raise its version, until it has."""
        self._is_finishing = True
        self.operator.request("placement", CONTROL, FinishUpgrade(self._new), self._finished)

    def _finished(self, result: Result) -> None:
        if isinstance(result, Failure):
            if result.code is not Code.UNSUPPORTED:
                raise Violation(f"the upgrade cannot be finished: {result.text}")
            self._scheduler.at(self._scheduler.now + self._random.random(), self.finish)

    def unfinished(self) -> str:
        """Name a replica that is not at the newest version, or return ""."""
        for engine in engines_of(self._cluster.nodes):
            for group, replica in engine.replicas.items():
                version = replica.moment.cluster_version
                if version < self._new and engine.identity.node in self._cluster.wanted:
                    return f"group {group} is at version {version} on {engine.identity.node}"
        return ""
