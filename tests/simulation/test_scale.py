"""Clusters with many nodes or partitions."""

from collections import Counter

import msgspec
import pytest

from coterie.bench.verification.simulation.network import Conditions
from coterie.bench.verification.simulation.scenario import Options
from coterie.bench.verification.simulation.simulator import Simulation
from coterie.bench.verification.simulation.violation import Violation
from coterie.protocols.mesi.messages import Read
from coterie.protocols.placement.balance import place_evenly
from coterie.protocols.placement.plugin import PlacementPlugin
from coterie.protocols.plugin import Request
from coterie.protocols.raft.settings import Settings


def started(nodes: int, partitions: int) -> Simulation:
    sim = Simulation(1, Options(seconds=60, nodes=nodes, groups=partitions + 1))
    sim.network.conditions = Conditions()
    sim.scenario.settings = Settings(partitions=partitions, return_s=0.2)
    for node in sim.nodes.values():
        node.start()
    settle(sim)
    return sim


def settle(sim: Simulation) -> None:
    while unsettled := sim.membership.unplaced() or sim.membership.lagging():
        assert sim.scheduler.now < 30, unsettled
        sim.scheduler.run_until(sim.scheduler.now + 0.1)


def leaderships(sim: Simulation) -> Counter[int]:
    """How many nodes lead each number of partitions."""
    groups = range(1, sim.scenario.drawn.groups)
    return Counter(sum(map(node.leads, groups)) for node in sim.nodes.values())


@pytest.mark.slow
def test_30_nodes_with_96_partitions_converge_and_recover_from_a_crash():
    sim = started(30, 96)
    assert leaderships(sim) == {3: 24, 4: 6}
    victim = next(node for node in sim.nodes.values() if node.leads())
    victim.crash()
    sim.scheduler.run_until(sim.scheduler.now + 0.5)
    victim.start()
    settle(sim)
    assert leaderships(sim) == {3: 24, 4: 6}
    engines = [node.engine for node in sim.nodes.values()]
    while not all(group.hibernating for e in engines for group in e.log.groups.values()):
        assert sim.scheduler.now < 30
        sim.scheduler.run_until(sim.scheduler.now + 0.01)
    assert not any(node.health_problems() for node in sim.nodes.values())


@pytest.mark.slow
def test_leaders_are_even_after_a_node_joins():
    sim = started(3, 12)
    assert leaderships(sim) == {4: 3}
    assert sim.membership.add()
    settle(sim)
    assert leaderships(sim) == {3: 4}


def test_only_a_node_that_requires_another_partition_count_stops():
    sim = started(3, 4)
    node = sim.nodes["node1"]
    sim.scenario.settings = msgspec.structs.replace(sim.scenario.settings, partitions=5)
    node.crash()
    node.start()
    settle(sim)
    sim.scenario.settings = msgspec.structs.replace(sim.scenario.settings, partitions_required=True)
    node.crash()
    with pytest.raises(Violation, match="--partitions is 5, but this cluster was created with 4"):
        node.start()
        settle(sim)


def test_a_node_without_partitions_sends_an_early_read_once_it_knows_their_count(monkeypatch):
    sim = Simulation(1, Options(seconds=60, nodes=4, groups=2))
    sim.network.conditions = Conditions()
    sim.scenario.settings = Settings(partitions=1)
    for node in sim.nodes.values():
        node.start()
    with monkeypatch.context() as patch:  # let the election pass, which wakes every plugin
        patch.setattr(PlacementPlugin, "_bootstrap", lambda *_: None)
        sim.scheduler.run_until(1.5)
    (holders,) = place_evenly(tuple(sim.nodes), 1, 3)
    (engine,) = (node.engine for name, node in sim.nodes.items() if name not in holders)
    engine.on_request(Request("mesi", 7, 0, 0, 0, 0, [1], [Read("cache", "key")]))
    while not engine.status()["placement"]["partitions"]:
        assert sim.scheduler.now < 2.5
        sim.scheduler.run_until(sim.scheduler.now + 0.01)
    sim.scheduler.run_until(sim.scheduler.now + 0.15)
    (fetch,) = engine.called("mesi").cacher.flights.values()
    assert fetch.tries
