"""A stopping node hands its cache over, through the real engine, Raft and turn runner."""

import pytest

from coterie.bench.verification.simulation import scenario
from coterie.bench.verification.simulation.network import Conditions
from coterie.nodes.server.turn import TRANSFER_WAIT_S
from coterie.protocols.mesi import messages as mesi
from coterie.protocols.mesi.handover import values
from coterie.protocols.placement.messages import TransferLeadership
from coterie.protocols.raft.group import Role
from coterie.protocols.raft.settings import Settings

from support.one_partition import OnePartition


def home_of(node):
    return node.engine._plugins["mesi"].homes.get(1) if node.engine else None


def with_values(monkeypatch, count):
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
    return sim, old


@pytest.mark.parametrize(("count", "kept"), [(3, "all"), (70, "all"), (400, "some")])
def test_the_successor_serves_the_values_at_once(monkeypatch, count, kept):
    sim, old = with_values(monkeypatch, count)
    began = sim.scheduler.now
    old.leave()
    while home_of(old):
        sim.wait(0.01)
    assert (sim.scheduler.now - began > TRANSFER_WAIT_S) == (count > 3)
    sim.wait(0.2)
    new = home_of(sim.leader())
    size = new.backend.volatile.machine.size()
    assert new.serving and (size == count if kept == "all" else 0 < size < count)


def wait_for(sim, condition):
    until = sim.scheduler.now + 2
    while not condition():
        assert sim.scheduler.now < until
        sim.wait(0.001)


@pytest.mark.parametrize("stall_s", [0.12, 0.6])
def test_a_leader_that_stalls_during_the_transfer_appends_no_clock_mark(monkeypatch, stall_s):
    sim, old = with_values(monkeypatch, 3)
    group = old.engine.log.groups[1]
    old.leave()
    wait_for(sim, lambda: group.transferee)
    last = group.log.last_index
    target = sim.nodes[group.transferee]
    target.pause(sim.scheduler.now + stall_s + 0.08)
    old.pause(sim.scheduler.now + stall_s)
    sim.wait(stall_s + 0.07)
    assert group.role is Role.LEADER and group.log.last_index == last
    sim.wait(0.2)
    assert home_of(target).backend.volatile.machine.size() == 3


def stop_successor_during_its_election(monkeypatch):
    sim, old = with_values(monkeypatch, 3)
    target = next(node for node in sim.nodes.values() if node is not old and not node.leads())
    sim.request("placement", TransferLeadership(target.name))
    wait_for(sim, lambda: target.engine.log.groups[1].role is Role.CANDIDATE)
    target.leave()
    return sim, old, target


@pytest.mark.parametrize("report_delay_s", [0, 0.05])
def test_a_stopping_successor_passes_the_values_on(monkeypatch, report_delay_s):
    sim, old, target = stop_successor_during_its_election(monkeypatch)
    old.pause(sim.scheduler.now + report_delay_s)
    sim.wait(0.6)
    new = home_of(sim.leader())
    assert sim.leader() is not target
    assert new.serving and new.backend.volatile.machine.size() == 3


def test_a_stopping_successor_gives_up_on_a_lost_report(monkeypatch):
    sim, old, target = stop_successor_during_its_election(monkeypatch)
    life = target.life
    old.crash()
    wait_for(sim, lambda: target.life > life)
    assert sim.leader() not in (old, target)
