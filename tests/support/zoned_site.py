"""A simulated cluster with zones and default settings, which a test drives step by step."""

import json

import msgspec
import pytest

from coterie.bench.verification.simulation.network import Conditions
from coterie.bench.verification.simulation.scenario import Options
from coterie.bench.verification.simulation.simulator import Simulation
from coterie.protocols.placement.messages import Labels
from coterie.protocols.raft.settings import Settings
from coterie.protocols.records import CONFIGURATION, Configuration, EntryRecord
from coterie.protocols.versions import CLUSTER_VERSION

from support.reports import diagnosis_of

GROUPS = range(5)


class Site:
    """`layout` has the zone of node1, node2 and so on. The first `nodes` of them start."""

    def __init__(
        self,
        layout,
        nodes=0,
        *,
        labelled=True,
        avoiding=(),
        absent="",
        **settings,
    ):
        self.zones = {f"node{n + 1}": zone for n, zone in enumerate(layout)}
        self.labelled, self.configurations = labelled, []
        options = Options(seconds=200, nodes=nodes or len(layout), groups=len(GROUPS))
        sim = self.sim = Simulation(1, options)
        sim.scenario.settings = Settings(partitions=len(GROUPS) - 1, **settings)
        sim.network.conditions = Conditions()
        sim.cluster.installed_version = CLUSTER_VERSION
        sim.cluster.labels_for = lambda name: Labels(
            self.zones[name] if self.labelled else "", name in avoiding
        )
        self.nodes = sim.nodes
        for node in self.nodes.values():
            if node.name != absent:
                node.start()
        if not absent:
            self.settle()
        sim.cluster.checker.on_effects = self._note_configurations

    def _note_configurations(self, effects):
        for record in effects.records:
            if isinstance(record, EntryRecord) and record.entry.kind == CONFIGURATION:
                found = msgspec.msgpack.decode(record.entry.payload, type=Configuration)
                self.configurations.append((record.group, record.entry.index, found))

    def run(self, seconds):
        self.sim.scheduler.run_until(self.sim.scheduler.now + seconds)

    def until(self, condition, step_s=0.1, within_s=30):
        deadline = self.sim.scheduler.now + within_s
        while not condition():
            assert self.sim.scheduler.now < deadline, self.diagnose().problems
            self.run(step_s)

    def settle(self):
        self.until(lambda: self.sim.membership.fully_replicated() and not self.diagnose().pending)

    def leader(self, group):
        leaders = [node for node in self.nodes.values() if node.leads(group)]
        return leaders[0].engine.log.groups[group] if leaders else None

    def leaders(self):
        return [leader and leader.node for leader in map(self.leader, GROUPS)]

    def serves(self):
        """A new leader takes writes only once it has recorded the outage."""
        return all(
            one and one.commit == one.log.last_index and not one.time.skipped_us
            for one in map(self.leader, GROUPS)
        )

    def diagnose(self):
        nodes = []
        for name, node in self.nodes.items():
            report = None
            if node.up:
                health = msgspec.to_builtins(node._health.check(node.now()))
                incarnation = f"{node.engine.identity.incarnation:x}"
                process = {"disk_full": False, "health": health, "incarnation": incarnation}
                report = node.engine.status() | {"process": process}
            nodes.append((name, name, json.loads(json.dumps(report))))
        return diagnosis_of(nodes, self.leader(0) is not None)

    def tolerated(self):
        return "".join(zone.name for zone in self.diagnose().zones if zone.loss_tolerated)

    def warnings(self):
        return " ".join(map(str, self.diagnose().problems))

    def lose(self, zone):
        lost = [node for name, node in self.nodes.items() if self.zones[name] == zone]
        for node in lost:
            node.crash()
        return lost

    def remove(self, name):
        self.until(lambda: not self.sim.operator.busy)
        del self.sim.membership.wanted[name]
        self.sim.operator.remove(name, -1, pytest.fail)

    def survivable(self, configuration):
        return {
            lost
            for lost in "abc"
            if configuration.is_quorum([n for n, zone in self.zones.items() if zone != lost])
        }

    def keeps_tolerances(self, change):
        """Make a change, and check each configuration on the way against the one before."""
        last = {group: self.leader(group).configurations[-1][:2] for group in GROUPS}
        change()
        self.settle()
        for group, index, configuration in self.configurations:
            if index > last[group][0]:
                assert self.survivable(configuration) >= self.survivable(last[group][1])
                last[group] = index, configuration
