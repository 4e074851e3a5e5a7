"""Simulated nodes outlast a full disk."""

import pytest

from coterie.bench.verification.simulation.scenario import Options
from coterie.bench.verification.simulation.simulator import Simulation


@pytest.mark.slow
@pytest.mark.parametrize("disk", ["disk", "snapshot_disk"])
@pytest.mark.parametrize("count", [1, 3])
def test_nodes_refuse_writes_while_full_and_resume_without_a_restart(monkeypatch, disk, count):
    sim = Simulation(2, Options(seconds=6.0, groups=2))
    monkeypatch.setattr(sim.faults, "start", lambda: None)
    monkeypatch.setattr(sim.cluster, "on_full", lambda node: None)
    nodes = list(sim.nodes.values())[:count]
    lives = []

    def fill():
        for node in nodes:
            getattr(node.storage, disk).room = 0

    refusing = []
    sim.scheduler.at(1.0, lambda: lives.extend(node.life for node in nodes))
    sim.scheduler.at(1.0, fill)
    sim.scheduler.at(5.0, fill)  # A node may have made room by shrinking its log.
    sim.scheduler.at(5.9, lambda: refusing.extend(node.engine.disk_full() for node in nodes))
    sim.run()
    sim.scheduler.run_until(sim.scheduler.now + 2.0)
    assert any(refusing)
    assert [node.life for node in nodes] == lives
    assert not any(node.engine.disk_full() for node in nodes)
