"""Draws faults at random times. Every fault ends by itself or at `heal`."""

from __future__ import annotations

from collections.abc import Callable, Mapping
from typing import TypeAlias

from ..cluster import Cluster
from ..membership import Membership
from ..node import SimulatedNode
from ..scenario import Scenario
from ..workloads.pool import ClientPool

Fault: TypeAlias = "Callable[[Faults, SimulatedNode], None]"
Kinds: TypeAlias = Mapping[str, tuple[Fault, float]]
"""Fault name -> (function that injects it given a victim, weight in the draw)."""


class Faults:
    """Injects faults until `heal`. `counts` has the number of each kind."""

    def __init__(
        self,
        scenario: Scenario,
        cluster: Cluster,
        membership: Membership,
        clients: ClientPool,
        kinds: Kinds,
    ) -> None:
        self.scenario = scenario
        self.cluster = cluster
        self.membership = membership
        self.clients = clients
        self.scheduler = cluster.scheduler
        self.network = cluster.network
        self.end_s = scenario.options.seconds
        """When the faults stop. Time spent suspended is added."""
        self.random = scenario.stream("faults")
        self.counts: dict[str, int] = {}
        self.mean_s = self.random.choice((0.25, 0.5, 1.0, 2.0))
        if scenario.caches.enabled:
            self.mean_s *= 2  # A cache serves nothing for a second after each election.
        self.healed = False
        self._kinds = kinds
        # Swarm testing: each run enables a random subset, so rare faults dominate some runs.
        self.weights = {
            kind: weight if self.random.random() < 0.5 else 0.0
            for kind, (_, weight) in kinds.items()
        }
        requested = self.scenario.options.faults
        if requested:
            self.mean_s = 0.25
            self.weights = {kind: 1.0 * (kind in requested.split(",")) for kind in kinds}
        if not any(self.weights.values()):
            self.weights["crash"] = 1.0

    def start(self) -> None:
        self._next()
        source = self.scenario.stream("backups")
        if not self.scenario.options.faults and source.random() < 0.3:
            self.later(source.random() * self.end_s, self._report_backup)
        source = self.scenario.stream("moves")
        if self.scenario.caches.enabled and not self.scenario.options.faults:
            # Transfers among the faults are too rare to meet the cache's own rare states.
            for _ in range(source.choice((0, 0, 3, 10))):
                self.later(source.uniform(2.0, max(2.0, self.end_s)), self._transfer)

    def _report_backup(self) -> None:
        if not self.membership.operator.busy and not self.scheduler.asleep:
            self.membership.operator.report_backup()
            self.count("report_backup", "")

    def _transfer(self) -> None:
        if not self.scheduler.asleep:
            self._kinds["transfer"][0](self, self.victim())

    def describe(self) -> str:
        weights = {kind: weight for kind, weight in self.weights.items() if weight}
        return f"faults    one in {self.mean_s:g} s of {weights}"

    def heal(self) -> None:
        """Stop injecting faults and repair everything."""
        self.healed = True
        self.network.heal()
        self.cluster.heal()

    def _next(self) -> None:
        self.scheduler.at(
            self.scheduler.awake_s + self.random.expovariate(1 / self.mean_s), self._inject
        )

    def _inject(self) -> None:
        if self.healed:
            return
        if not self.scheduler.asleep:
            kind = self.random.choices(list(self.weights), list(self.weights.values()))[0]
            self._kinds[kind][0](self, self.victim())
        self._next()

    def victim(self) -> SimulatedNode:
        """Pick a node, preferring the leader half of the time."""
        nodes = list(self.cluster.nodes.values())
        leaders = [node for node in nodes if node.leads()]
        return self.random.choice(leaders if leaders and self.random.random() < 0.5 else nodes)

    # Used by the fault functions

    def count(self, kind: str, text: str = "") -> None:
        """Record an injected fault."""
        self.counts[kind] = self.counts.get(kind, 0) + 1
        self.cluster.trace.note("fault", kind, text)

    def others(self, node: SimulatedNode) -> list[str]:
        """The other nodes and the clients."""
        return [name for name in self.cluster.nodes if name != node.name] + self.clients.names()

    def later(self, after_s: float, action: Callable[[], None]) -> None:
        """Schedule an action that is skipped if the faults have stopped by then."""

        def act() -> None:
            if not self.healed:
                action()

        self.scheduler.at(self.scheduler.now + after_s, act)
