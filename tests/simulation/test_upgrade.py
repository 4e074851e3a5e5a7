"""Rolling upgrades under faults keep every invariant and leave all replicas migrated."""

from itertools import count, islice

import pytest

from coterie.bench.verification.simulation import scenario
from coterie.bench.verification.simulation.counter import CounterMachine, Tally, ValueHere
from coterie.bench.verification.simulation.simulator import Failed, Options, Simulation
from coterie.protocols.plugin import Migration
from coterie.protocols.plugin_hosting.replica_plugins import plugins_of
from coterie.protocols.raft.joining import upgrades

UPGRADE_AT_S = 2.0


class DecimalMachine(CounterMachine):
    """Its snapshots and those of `CounterMachine` cannot be read by the other."""

    def __init__(self, total=0):
        super().__init__(ValueHere)
        self.total = total

    def snapshot(self):
        return [b"%d" % self.total]

    def restore(self, chunk):
        self.total = int(chunk)


class Tally2(Tally):
    version = 2

    def __init__(self):
        self.migrations = {1: Migration(Tally().machine, lambda old: DecimalMachine(old.total))}

    def machine(self, group):
        return DecimalMachine()


class Upgrade(Simulation):
    def unsettled(self):
        return super().unsettled() or ", ".join(
            f"group {group} on {name} is not migrated"
            for name in self.membership.wanted
            for group, replica in self.nodes[name].engine.replicas.items()
            if group and not isinstance(plugins_of(replica).machine("tally"), DecimalMachine)
        )


@pytest.mark.slow
@pytest.mark.parametrize("seed", [1, 2, 3])
def test_a_run_passes_through_a_rolling_plugin_upgrade(seed, monkeypatch):
    run = Upgrade(seed, Options(seconds=6.0, groups=3))

    def restart(node):
        if node.up:
            node.crash(power=False)
            node.start()

    def upgrade():
        monkeypatch.setattr(scenario, "Tally", Tally2)
        for n, node in enumerate(run.nodes.values(), 1):
            run.scheduler.at(UPGRADE_AT_S + 0.3 * n, restart, node)

    run.scheduler.at(UPGRADE_AT_S, upgrade)
    run.run()


def upgrading_runs():
    runs = (Simulation(seed, Options(seconds=6.0)) for seed in count(1))
    return (run for run in runs if run.scenario.deployment.upgrades)


@pytest.mark.slow
def test_nodes_go_back_before_the_operator_finishes_the_upgrade():
    reached = (set(run.run().paths) for run in islice(upgrading_runs(), 10))
    assert any({"node_rolled_back", "version_upgrade"} <= paths for paths in reached)


@pytest.mark.slow
def test_a_version_that_rises_by_itself_is_caught(monkeypatch):
    def on_heartbeat(self, beat, awake, original=upgrades.Upgrades.on_heartbeat):
        if self._groups[0].role is upgrades.Role.LEADER:
            self._negotiate(self._groups[0], beat)
        original(self, beat, awake)

    monkeypatch.setattr(upgrades.Upgrades, "on_heartbeat", on_heartbeat)
    with pytest.raises(Failed, match=r"rose before the operator|data is at version"):
        for run in islice(upgrading_runs(), 60):
            run.run()
