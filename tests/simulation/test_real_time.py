"""TTLs and delays count outages, and one wrong clock expires nothing early."""

import pytest

from coterie.bench.verification.simulation import scenario
from coterie.bench.verification.simulation.network import Conditions
from coterie.protocols.mesi import messages as mesi
from coterie.protocols.queue import messages as queue
from coterie.protocols.raft.messages import ClockReading
from coterie.protocols.raft.settings import Settings

from support.one_partition import SECOND, OnePartition

DAY_S = 86_400


@pytest.fixture
def sim(monkeypatch, request):
    monkeypatch.setattr(scenario, "draw_settings", lambda *_: Settings(partitions=1))
    monkeypatch.setattr(scenario, "draw_conditions", lambda _: Conditions())
    sim = OnePartition(getattr(request, "param", 3))
    sim.request("queue", queue.Declare("q", queue.QueueSettings()))
    return sim


outages = pytest.mark.parametrize("kind", ["restart", "pause"])


@outages
@pytest.mark.parametrize("sim", [1, 3], indirect=True)
def test_ttls_and_delays_count_an_outage(sim, kind):
    sim.request("mesi", mesi.Set("c", "short", b"v", 8 * SECOND))
    sim.request("mesi", mesi.Set("c", "long", b"v", 900 * SECOND))
    sim.put(ttl_us=8 * SECOND)
    sim.put(delay_us=605 * SECOND)
    due_s = sim.scheduler.now + 605
    sim.outage(kind, 600)
    assert sim.request("mesi", mesi.ListKeys("c")).keys == ("long",)
    sim.scheduler.run_until(due_s - 0.3)
    assert sim.counts() == (0, 1, 1)
    sim.scheduler.run_until(due_s + 0.1)
    assert sim.counts() == (1, 0, 1)


@outages
def test_the_first_read_after_an_outage_misses(sim, kind):
    sim.request("mesi", mesi.Set("c", "k", b"v", 8 * SECOND))
    assert sim.request("mesi", mesi.Get("c", "k", 1), group=0).version
    sim.outage(kind, 60)
    assert not sim.request("mesi", mesi.Get("c", "k", 1), group=0).version


def begin_transfer_to_a_dead_node(sim):
    leader = sim.leader()
    target = next(node for node in sim.nodes.values() if node is not leader and not node.leads())
    target.crash()
    assert leader.engine.log.transfer_leadership(1, target.name)
    sim.wait_for(lambda: leader.engine.log.groups[1].transfer.target)
    return leader


def test_reads_wait_for_a_short_stall_that_a_transfer_keeps_out_of_the_log(sim):
    sim.request("mesi", mesi.Set("c", "k", b"v", 350_000))
    begin_transfer_to_a_dead_node(sim)
    sim.outage("pause", 0.35)
    sim.wait(0.05)
    assert not sim.request("mesi", mesi.Get("c", "k", 1), group=0).version


@pytest.mark.parametrize("pause_s", [1.0, 5.0])
def test_ttls_count_the_wait_for_the_target_of_a_transfer(sim, pause_s):
    leader = sim.leader()
    target = next(node for node in sim.nodes.values() if node is not leader and not node.leads())
    sim.request("mesi", mesi.Set("c", "k", b"v", SECOND // 2))
    lag_s = sim.lag_s()
    target.pause(sim.scheduler.now + pause_s)
    assert leader.engine.log.hosted.transfer_now(1, target.name)
    sim.wait(0.55)
    assert not sim.request("mesi", mesi.Get("c", "k", 1), group=0).version
    assert abs(sim.lag_s() - lag_s) < 0.1


def test_an_overloaded_leader_serves_reads_after_a_failed_transfer(sim):
    leader, served = begin_transfer_to_a_dead_node(sim), []
    home = leader.engine._plugins["mesi"].homes[1]
    for _ in range(40):
        home.read_barrier(served.append)
        leader.pause(sim.scheduler.now + 0.13)
        sim.wait(0.13 + 1e-6)
    assert len(served) > 30 and all(served)


@outages
def test_the_first_write_after_an_outage_gets_its_whole_ttl(sim, kind):
    sim.outage(kind, 60)
    sim.put(ttl_us=8 * SECOND)
    sim.wait(1)
    assert sim.counts() == (1, 0, 0)


def test_a_write_received_after_a_pause_within_a_turn_gets_its_whole_ttl(sim):
    node = sim.leader()
    engine = node.engine
    sim.outage("pause", 60)
    engine.clock = lambda: node.clock.at(sim.scheduler.now)
    engine.begin = lambda now: None  # the turn began before the pause

    def flush():
        del engine.begin, engine.log.flush
        engine.log.flush()

    engine.log.flush = flush
    sim.put(ttl_us=8 * SECOND)
    sim.wait(1)
    assert sim.counts() == (1, 0, 0)


@pytest.mark.slow
@outages
@pytest.mark.parametrize("error_s", [DAY_S, -DAY_S])
@pytest.mark.parametrize("victim", range(3))
def test_one_clock_that_jumps_during_an_outage_is_outvoted(sim, kind, error_s, victim):
    before_s = sim.lag_s()
    [*sim.nodes.values()][victim].clock.wall_error_s = error_s
    sim.outage(kind, 60)
    sim.wait(2)
    assert -1e-6 <= sim.lag_s() - before_s < 0.1


def test_real_time_ignores_a_jump_of_both_clocks_of_the_leader(sim):
    before_s, clock = sim.lag_s(), sim.leader().clock
    clock.wall_error_s = DAY_S
    clock._offset_s += DAY_S
    sim.wait(2)
    assert abs(sim.lag_s() - before_s) <= 0.1  # one step of log time


def test_clocks_that_are_stepped_while_the_nodes_run_do_not_matter(sim):
    before_s = sim.lag_s()
    for days, node in enumerate(sim.nodes.values(), 1):
        node.clock.wall_error_s = days * DAY_S
    sim.wait(2)
    sim.outage("restart", 60)
    sim.wait(2)
    assert -1e-6 <= sim.lag_s() - before_s < 0.1


def test_an_outage_that_two_nodes_dispute_is_never_counted(sim):
    first, second, third = sim.nodes.values()
    first.clock.wall_error_s = -DAY_S
    sim.outage("restart", 60, [first, second])
    sim.put(ttl_us=30 * SECOND)
    first.clock.wall_error_s = 0  # now the only wrong epoch, unless the third kept its own
    sim.outage("restart", 1, [first, third])
    sim.wait(10)
    assert sim.counts() == (1, 0, 0)


def test_a_reading_from_before_the_outage_is_ignored(sim):
    before_s, leader = sim.lag_s(), sim.leader()
    raft, wall_us = leader.engine.log, int(leader.engine.wall_clock() * 1e6)
    group = raft.groups[1]
    requested_us = group.time.clock_us
    sim.outage("pause", 60)
    leader.engine.begin(leader.clock.at(sim.scheduler.now))
    group.clock()
    raft.clocks.catch_up(group)
    for name, peer in group.peers.items():
        raft.on_message(name, ClockReading(1, group.term, requested_us, wall_us, peer.incarnation))
    sim.wait(2)
    assert -1e-6 <= sim.lag_s() - before_s < 0.1


def test_steady_clocks_add_no_entries(sim):
    log = sim.leader().engine.log.groups[1].log
    last = log.last_index
    sim.wait(4)
    assert log.last_index == last
