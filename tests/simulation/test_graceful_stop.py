"""A stopping node hands its cache over, through the real engine, Raft and turn runner."""

import pytest

from coterie.bench.verification.simulation import scenario
from coterie.bench.verification.simulation.network import Conditions
from coterie.nodes.server.turn import TRANSFER_WAIT_S
from coterie.protocols.mesi import messages as mesi
from coterie.protocols.mesi.handover import values
from coterie.protocols.raft.settings import Settings

from support.one_partition import OnePartition


def home_of(node):
    return node.engine._plugins["mesi"].homes.get(1) if node.engine else None


@pytest.mark.parametrize(("count", "kept"), [(3, "all"), (70, "all"), (400, "some")])
def test_the_successor_serves_the_values_at_once(monkeypatch, count, kept):
    monkeypatch.setattr(scenario, "draw_settings", lambda *_: Settings(partitions=1))
    monkeypatch.setattr(scenario, "draw_conditions", lambda _: Conditions())
    monkeypatch.setattr(values, "CHUNK_ROWS", 1)
    sim = OnePartition(3)
    sim.network.node_delay_s = 0.01
    sim.request("mesi", mesi.Configure("c", False, 0, 1))
    old = sim.leader()
    for node in sim.nodes.values():
        node.engine._plugins["mesi"].memory.limit = 0
    for number in range(count):
        home_of(old).backend.volatile._change(mesi.Set("c", str(number), b"v"))
    began = sim.scheduler.now
    old.leave()
    while home_of(old):
        sim.wait(0.01)
    assert (sim.scheduler.now - began > TRANSFER_WAIT_S) == (count > 3)
    sim.wait(0.2)
    new = home_of(sim.leader())
    size = new.backend.volatile.machine.size()
    assert new.serving and (size == count if kept == "all" else 0 < size < count)
