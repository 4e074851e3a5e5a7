"""A move that has no room waits in a healthy cluster, and begins once it has."""

import pytest

from coterie.bench.verification.simulation.scenario import Options
from coterie.bench.verification.simulation.simulator import Simulation
from coterie.nodes.engine import capacity
from coterie.protocols.placement.messages import Capacity, Size


@pytest.mark.slow
@pytest.mark.parametrize("is_replacement", [False, True])
def test_a_node_without_room_is_healthy_unless_a_partition_needs_it(is_replacement, monkeypatch):
    monkeypatch.setattr(
        capacity, "sizes_of", lambda replicas, _: {n: Size(caches=100) for n in replicas if n}
    )
    run = Simulation(1, Options(groups=5, strict=True))
    nodes, scheduler = run.nodes, run.scheduler

    def advance(seconds):
        scheduler.run_until(scheduler.now + seconds)

    for node in nodes.values():
        node.start()
    advance(3)
    if is_replacement:
        nodes["node3"].crash()
    newcomer = nodes[run.membership.add()]
    newcomer.capacity = lambda: Capacity(pool=1)
    advance(10)
    assert list(newcomer.engine.replicas) == [0]
    newcomer.crash()
    newcomer.start()
    advance(10)
    assert bool(newcomer.health_problems()) == is_replacement
    newcomer.capacity = Capacity
    advance(10)
    assert len(newcomer.engine.replicas) >= 4 and not newcomer.health_problems()
    run.clients.discard()
