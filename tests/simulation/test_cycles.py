"""Terms, replicas, sessions and queues end without the cycle collector."""

import pytest

from coterie.bench.verification.simulation.node import SimulatedNode
from coterie.bench.verification.simulation.scenario import Options, Scenario
from coterie.bench.verification.simulation.simulator import Simulation
from coterie.clients.runtime.wire_codec import codec_for

from support.cycles import no_cycles

OPTIONS = Options(seconds=5, nodes=4, groups=3, faults="add_node,remove_node,transfer,isolate")


@pytest.mark.slow
@pytest.mark.parametrize("external", [False, True])
def test_running_nodes_leave_no_cycles(external, monkeypatch):
    ended = []
    end = SimulatedNode._end

    def keep_and_end(node, *arguments):
        ended.append(dict(vars(node)))  # A real node's memory goes with its process.
        end(node, *arguments)

    monkeypatch.setattr(SimulatedNode, "_end", keep_and_end)
    scenarios = (Scenario(seed, OPTIONS) for seed in range(1_000))
    seed = next(one.seed for one in scenarios if one.queues and one.caches.external == external)
    simulation = Simulation(seed, OPTIONS)
    codec_for(simulation.scenario.added_plugins())  # A client builds and drops plugins, once.
    with no_cycles("coterie.protocols", "coterie.nodes"):
        summary = simulation.run()
    assert summary.elections > OPTIONS.groups
