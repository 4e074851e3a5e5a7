"""A stopping node hands its cache over, through the real engine, Raft and turn runner."""

import pytest

from coterie.bench.verification.simulation import scenario
from coterie.bench.verification.simulation.network import Conditions
from coterie.nodes.server.turn import REDIRECT_S, STOP_MAX_S, TRANSFER_WAIT_S
from coterie.protocols.mesi import messages as mesi
from coterie.protocols.mesi.handover import values
from coterie.protocols.placement.messages import TransferLeadership
from coterie.protocols.raft.consensus.state.group import Role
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


@pytest.mark.parametrize("stall_s", [0.12, 0.6])
def test_a_leader_that_stalls_during_the_transfer_appends_no_clock_mark(monkeypatch, stall_s):
    sim, old = with_values(monkeypatch, 3)
    group = old.engine.log.groups[1]
    old.leave()
    sim.wait_for(lambda: group.transfer.target)
    last = group.log.last_index
    target = sim.nodes[group.transfer.target]
    target.pause(sim.scheduler.now + stall_s + 0.08)
    old.pause(sim.scheduler.now + stall_s)
    sim.wait(stall_s + 0.07)
    assert group.role is Role.LEADER and group.log.last_index == last
    sim.wait(0.2)
    assert home_of(target).backend.volatile.machine.size() == 3


def begin_transfer(sim, old):
    target = next(node for node in sim.nodes.values() if node is not old and not node.leads())
    sim.request("placement", TransferLeadership(target.name))
    return target


def stop_successor_during_its_election(monkeypatch, count=3):
    sim, old = with_values(monkeypatch, count)
    target = begin_transfer(sim, old)
    sim.wait_for(lambda: target.engine.log.groups[1].role is Role.CANDIDATE)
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
    sim.wait_for(lambda: target.life > life)
    assert sim.leader() not in (old, target)


def test_a_stopping_successor_without_values_passes_the_end_of_the_leases_on(monkeypatch):
    sim, old, target = stop_successor_during_its_election(monkeypatch, count=0)
    old.pause(sim.scheduler.now + 0.05)
    sim.wait(0.35)
    assert sim.leader() is not target and home_of(sim.leader()).serving


@pytest.mark.parametrize("stall_s", [0.1, 0.2, 0.3, 0.4, 0.6])
def test_a_target_that_stalls_loses_no_values(monkeypatch, stall_s):
    """It takes over in time, or else leaves the leader alone."""
    sim, old = with_values(monkeypatch, 3)
    target = begin_transfer(sim, old)
    sim.wait_for(lambda: old.engine.log.groups[1].transfer.target)
    target.pause(sim.scheduler.now + stall_s)
    sim.wait(stall_s + 0.25)
    home = home_of(sim.leader())
    assert home.serving and home.backend.volatile.machine.size() == 3


def test_a_successor_that_pauses_before_its_first_commit_keeps_the_values(monkeypatch):
    """The pause and the round trips after it outlast the wait for the old home's leases."""
    sim, old = with_values(monkeypatch, 3)
    sim.network.node_delay_s = 0.05
    target = begin_transfer(sim, old)
    sim.wait_for(lambda: home_of(target))
    target.pause(sim.scheduler.now + 0.99)
    sim.wait(2)
    assert home_of(target).serving and home_of(target).backend.volatile.machine.size() == 3


def test_a_target_that_resumes_in_time_obeys_the_first_message(monkeypatch):
    """On a slow link, a repeat would let it win only after the leader has gone on."""
    sim, old = with_values(monkeypatch, 3)
    sim.network.node_delay_s = 0.03
    target = begin_transfer(sim, old)
    sim.wait_for(lambda: old.engine.log.groups[1].transfer.target)
    target.pause(sim.scheduler.now + 0.24)
    sim.wait(0.8)
    assert home_of(target).backend.volatile.machine.size() == 3


def test_a_home_without_values_does_not_wait_for_the_empty_chunk(monkeypatch):
    _, old = with_values(monkeypatch, 0)
    sender = values.ValueSender(home_of(old), "n9", attempt=1)
    sender.send(old.now())
    assert not sender.is_behind(0, old.now())
    sender.on_changed(("c", "k"))
    assert sender.is_behind(0, old.now())


@pytest.mark.slow
@pytest.mark.parametrize("after_s", [0.3, 0.85, 0.98, 1.05])
def test_a_transfer_to_a_stopping_node_does_not_end_in_a_failover(monkeypatch, after_s):
    sim, old = with_values(monkeypatch, 100)
    life = old.life
    old.leave()
    sim.wait(after_s)
    (leader,) = [node for node in sim.nodes.values() if node.leads()]
    assert leader.engine.log.transfer_leadership(0, old.name)
    led = []
    sim.wait_for(lambda: old.life > life or led.append(old.leads()), within_s=6)
    assert not led[-1]


def test_a_leader_that_stalled_stays_until_its_report_has_left(monkeypatch):
    sim, old = with_values(monkeypatch, 3)
    life = old.life
    old.leave()
    sim.wait_for(lambda: old.engine.log.groups[1].transfer.target)
    old.pause(sim.scheduler.now + REDIRECT_S + 0.02)
    sim.wait_for(lambda: not home_of(old))
    sim.wait(REDIRECT_S / 2)
    assert old.life == life


@pytest.mark.parametrize("fault", ["dead", "hung"])
def test_a_stop_tries_another_successor_if_the_first_falls_silent(monkeypatch, fault):
    sim, old = with_values(monkeypatch, 3)
    life = old.life
    old.leave()
    outgoing = old.engine._plugins["mesi"].handovers.outgoing
    sim.wait_for(lambda: outgoing)
    silent = sim.nodes[outgoing[1].target]
    if fault == "dead":
        silent.crash()
    else:
        silent.pause(sim.scheduler.now + 60)
    (third,) = [node for node in sim.nodes.values() if node not in (old, silent)]
    sim.wait_for(lambda: old.life > life, within_s=STOP_MAX_S)
    assert home_of(third) and home_of(third).backend.volatile.machine.size() == 3


def test_a_stop_waits_for_the_slow_target_of_a_group_without_a_handover(monkeypatch):
    sim, _ = with_values(monkeypatch, 0)
    (old,) = [node for node in sim.nodes.values() if node.leads()]
    if sim.leader() is old:
        begin_transfer(sim, old)
        sim.wait(0.5)
    life, group = old.life, old.engine.log.groups[0]
    old.leave()
    sim.wait_for(lambda: group.transfer.target)
    sim.nodes[group.transfer.target].pause(sim.scheduler.now + 0.99)
    sim.wait_for(lambda: old.life > life)
    assert group.role is Role.FOLLOWER


def test_a_stop_ends_in_time_whatever_is_in_progress(monkeypatch):
    sim, old = with_values(monkeypatch, 0)
    life = old.life
    monkeypatch.setattr(type(old.engine.log), "is_transferring", lambda _: True)
    old.leave()
    sim.wait_for(lambda: old.life > life, within_s=5.6)


def test_nodes_that_all_stop_at_once_do_not_keep_each_other_waiting(monkeypatch):
    sim, _ = with_values(monkeypatch, 3)
    lives = {node: node.life for node in sim.nodes.values()}
    for node in lives:
        node.leave()
    sim.wait_for(lambda: all(node.life > life for node, life in lives.items()), within_s=2)


def test_a_stop_gives_up_on_peers_that_decline(monkeypatch):
    sim, old = with_values(monkeypatch, 3)
    life = old.life
    for node in sim.nodes.values():
        if node is not old:
            node.engine.log.decline_transfers()
    old.leave()
    sim.wait_for(lambda: old.life > life, within_s=2)
