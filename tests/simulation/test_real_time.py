"""TTLs and delays count outages, and one wrong clock expires nothing early."""

import pytest

from coterie.bench.verification.simulation import scenario
from coterie.bench.verification.simulation.network import Conditions
from coterie.bench.verification.simulation.scenario import Options
from coterie.bench.verification.simulation.simulator import Simulation
from coterie.protocols.mesi import messages as mesi
from coterie.protocols.plugin import Failure, Request
from coterie.protocols.queue import messages as queue
from coterie.protocols.raft.messages import ClockReading
from coterie.protocols.raft.settings import Settings

SECOND, DAY_S = 1_000_000, 86_400


class OnePartition(Simulation):
    """Idle nodes with exact clocks on a good network."""

    def __init__(self, nodes):
        options = Options(seconds=1e6, groups=2, nodes=nodes)
        seed = next(n for n in range(99) if not scenario.Scenario(n, options, list).caches.external)
        super().__init__(seed, options)
        self.sequence = 0
        for node in self.nodes.values():
            node.clock.run_at(1.0, 0.0)
            node.start()
        self.wait(3)

    def wait(self, seconds):
        self.scheduler.run_until(self.scheduler.now + seconds)

    def leader(self):
        for _ in range(10_000):
            for name, node in self.nodes.items():
                if node.engine and node.engine.log.leader(1)[0] == name:
                    return node
            self.wait(0.0005)
        raise AssertionError("no leader")

    def outage(self, kind, seconds, nodes=None):
        for node in self.nodes.values():
            if kind == "pause":
                node.pause(self.scheduler.now + seconds)
            elif node.up:
                node.crash()
        self.wait(seconds - 1e-6)
        if kind == "restart":
            for node in nodes or self.nodes.values():
                node.start()

    def lag_s(self):
        """Rises with time that is not counted, and falls with time that has not passed."""
        group = self.leader().engine.log.groups[1]
        at_s = self.leader().clock.when(group.clock_us / 1e6)
        return at_s - (group.time_us + group.replica.moment.outage_us) / 1e6

    def request(self, plugin, operation, group=1):
        """The response to a request that is the first event of the leader's next turn."""
        for _ in range(20):
            node, self.sequence = self.leader(), self.sequence + 1
            engine = node.engine
            until_us = engine.log.log_time_us(1) + 60 * SECOND
            request = Request(plugin, 7, 0, group, 0, until_us, [self.sequence], [operation])
            found = []

            def end(engine=engine, found=found):
                effects = type(engine).end(engine)
                found += [results[0] for _, results in effects.responses]
                effects.responses.clear()
                return effects

            engine.end = end
            engine.begin(node.clock.at(self.scheduler.now))
            engine.on_request(request)
            for _ in range(500):
                if not found:
                    self.wait(0.01)
            if not isinstance(found[0], Failure):
                return found[0]
        raise AssertionError(found)

    def put(self, **row):
        self.request("queue", queue.Put("q", (queue.Row(b"m", **row),)))

    def counts(self):
        (stats,) = self.request("queue", queue.GetStats()).queues
        return stats.ready, stats.delayed, stats.expired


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
    requested_us = group.clock_us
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
