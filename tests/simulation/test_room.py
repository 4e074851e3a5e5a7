"""A move that has no room waits in a healthy cluster, and begins once it has."""

from coterie.bench.verification.simulation.scenario import Options
from coterie.bench.verification.simulation.simulator import Simulation
from coterie.protocols.placement.messages import Capacity, Size


def test_a_node_without_room_gets_nothing_and_is_healthy():
    run = Simulation(1, Options(groups=5, strict=True))
    nodes, scheduler = run.nodes, run.scheduler

    def advance(seconds):
        for _ in range(10 * seconds):
            for node in nodes.values():
                if node.up:
                    node.engine.called("placement").room.size_of = lambda _: Size(caches=100)
            scheduler.run_until(scheduler.now + 0.1)

    for node in nodes.values():
        node.start()
    advance(3)
    newcomer = nodes[run.membership.add()]
    newcomer.capacity = lambda: Capacity(pool=1)
    advance(10)
    assert list(newcomer.engine.replicas) == [0]
    assert not any(node.health_problems() for node in nodes.values())
    newcomer.capacity = Capacity
    advance(10)
    assert len(newcomer.engine.replicas) == 4 and not newcomer.health_problems()
    run.clients.discard()
