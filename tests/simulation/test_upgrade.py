"""A rolling plugin upgrade under faults keeps every invariant and leaves all replicas migrated."""

import pytest

from coterie.bench.verification.simulation import scenario
from coterie.bench.verification.simulation.counter import CounterMachine, Tally, ValueHere
from coterie.bench.verification.simulation.simulator import Options, Simulation
from coterie.protocols.plugin import Migration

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
            if group and not isinstance(replica.machines["tally"], DecimalMachine)
        )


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
