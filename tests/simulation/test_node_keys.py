"""Nodes with their own keys are added and removed while others fail."""

from functools import partial

import msgspec
import pytest

from coterie.bench.verification.simulation import scenario
from coterie.bench.verification.simulation.network import Conditions
from coterie.bench.verification.simulation.scenario import Options
from coterie.bench.verification.simulation.simulator import Simulation, simulate
from coterie.protocols.raft.settings import Settings

pytestmark = pytest.mark.slow

FAULTS = "add_node,remove_node,crash,outage,restart,transfer"


@pytest.mark.parametrize("seed", range(1, 7))
def test_every_node_ends_with_the_keys_of_the_members(seed, monkeypatch):
    """With an odd seed, the cluster begins with a shared key."""
    draw = scenario.draw_deployment

    def with_keys(*arguments):
        return msgspec.structs.replace(draw(*arguments), keys_from=seed % 2 * 0.3)

    monkeypatch.setattr(scenario, "draw_deployment", with_keys)
    summary = simulate(seed, Options(faults=FAULTS))
    assert summary.faults.keys() & {"add_node", "remove_node"}


def test_the_random_mix_reports_a_backup():
    assert any("report_backup" in simulate(seed, Options(4.0)).faults for seed in (2, 4, 16, 17))


def test_a_node_returns_although_all_members_that_it_knew_are_being_replaced(monkeypatch):
    monkeypatch.setattr(scenario, "Deployment", partial(scenario.Deployment, keys_from=0.0))
    sim = Simulation(1, Options(seconds=120, nodes=3, groups=2))
    sim.scenario.settings = Settings(partitions=1)
    sim.network.conditions = Conditions()
    membership, operator = sim.membership, sim.membership.operator

    def run(seconds):
        sim.scheduler.run_until(sim.scheduler.now + seconds)

    def members():
        return set(sim.nodes["node4"].engine.log.groups[0].members)

    operator.keys.start()
    for node in sim.nodes.values():
        node.start()
    run(4)
    sim.nodes["node3"].crash()
    for _ in range(3):
        assert membership.add()
        run(5)
    for name in ("node1", "node2"):
        del membership.wanted[name]
        operator.remove(name, -1, pytest.fail)
        run(8)
    assert members() == {"node2", *membership.wanted}
    table = sim.nodes["node4"].engine.replicas[0].machines["placement"]
    assert not table.remaining()  # so only the keys hold node2 back
    sim.nodes["node3"].start()
    run(8)
    assert members() == set(membership.wanted) and not operator.keys.unfinished()
