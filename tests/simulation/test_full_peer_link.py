"""Writers offer more than the links between the nodes can carry."""

import contextlib
import math
import random

import pytest

from coterie.bench.verification.simulation.host import SimulatedHost
from coterie.bench.verification.simulation.network import Conditions
from coterie.bench.verification.simulation.scenario import Options
from coterie.bench.verification.simulation.simulator import Simulation
from coterie.clients.errors import Busy, Indeterminate, Unavailable

BYTES_PER_S = 333_000
"""Of each of the six links."""
NAME = "client0"


class FullLinks:
    """A client holds a lock, and has a queue for each writer."""

    def __init__(self, writers=8, seed=1, users=False):
        sim = self.sim = Simulation(seed, Options(strict=True, nodes=3, groups=7, users=users))
        self.network, self.nodes = sim.network, sim.nodes
        self.network.conditions = Conditions()
        for node in self.nodes.values():
            node.storage.stall_share = 0.0
            node.start()
        if users:
            sim.users.start()
        self.run(5)
        self.host = sim.clients.hosts[NAME] = SimulatedHost(sim.cluster, NAME, random.Random(seed))
        self.failures = 0
        self.host.spawn(self._prepare(writers))
        self.run(2)
        self.network.bandwidth.bytes_per_s = {"": BYTES_PER_S, NAME: math.inf}
        self._elections = sim.cluster.checker.elections

    async def _prepare(self, writers):
        self.lock = self.host.client.lock("held")
        await self.lock.acquire()
        self.queues = [self.host.client.queue(f"q{number}") for number in range(writers)]
        for queue in self.queues:
            await queue.put(b"")

    async def _put(self, queue, size, count):
        for _ in range(count):
            try:
                await queue.put(bytes(size))
            except (Busy, Indeterminate, Unavailable):
                self.failures += 1

    def write(self, size, count):
        for queue in self.queues:
            self.host.spawn(self._put(queue, size, count))

    def offer(self, rounds):
        """Half of what the links carry, whether or not earlier puts have returned."""
        for _ in range(rounds):
            self.write(200_000, count=1)
            self.run(2 * len(self.queues) * 200_000 / (len(self.nodes) * BYTES_PER_S))

    def run(self, seconds):
        self.sim.scheduler.run_until(self.sim.scheduler.now + seconds)

    def wait(self, condition, limit_s=90):
        began = self.sim.scheduler.now
        while not condition():
            assert self.sim.scheduler.now < began + limit_s
            self.run(0.05)
        return self.sim.scheduler.now - began

    def is_drained(self):
        logs = [node.engine.log for node in self.nodes.values()]
        ends = {tuple(g.log.last_index for n, g in sorted(log.groups.items()) if n) for log in logs}
        return not self.host.tasks and len(ends) == 1

    def elections(self):
        return self.sim.cluster.checker.elections - self._elections

    def cut(self, interrupt, seconds, name=None):
        for one in self.nodes:
            for other in self.nodes:
                if one != other and name in (None, one, other):
                    interrupt(one, other, self.sim.scheduler.now + seconds)

    def close(self):
        self.sim.clients.discard()


def full_links(**options):
    return contextlib.closing(FullLinks(**options))


@pytest.mark.slow
def test_a_full_link_changes_no_leader():
    with full_links() as links:
        links.write(200_000, count=4)
        links.wait(lambda: links.is_drained() or links.elections())
        assert (links.elections(), links.failures, links.lock.lost) == (0, 0, False)
        links.run(3)
        bypassed = links.network.counts["bypassed"]
        links.run(3)
        assert links.network.counts["bypassed"] == bypassed > 0


def test_a_backup_finds_its_cut_on_full_links():
    with full_links() as links:
        links.write(200_000, count=4)
        links.run(1)
        cuts, began = links.sim.cluster.checker.cuts, links.sim.scheduler.now
        turn = cuts.turn
        with contextlib.suppress(Busy):
            cuts.check(links.sim.backups.cut(links.sim.scenario.drawn.groups - 1), turn)
        assert links.sim.scheduler.now < began + 1 and not links.is_drained()


@pytest.mark.slow
def test_a_session_outlasts_a_long_backlog():
    with full_links() as links:
        links.write(1_000_000, count=2)
        links.run(2)
        acquiring = links.host.spawn(links.host.client.lock("other").acquire())
        links.wait(acquiring.done, limit_s=0.5)
        links.wait(lambda: links.is_drained() or links.elections())
        assert not links.elections() and not links.lock.lost


@pytest.mark.slow
@pytest.mark.parametrize("fault", ["cut", "clog"])
def test_a_steady_load_is_carried_again(fault):
    with full_links() as links:
        links.offer(rounds=2)
        assert not links.failures
        links.cut(getattr(links.network, fault), 1.5)
        # Until leaderships return after 30 s, one node's links may carry most of the load.
        links.offer(rounds=12)
        before = links.failures, links.elections()
        links.offer(rounds=3)
        links.wait(links.is_drained, limit_s=5)
        assert (links.failures, links.elections()) == before and not links.lock.lost


def test_a_slow_put_crosses_each_link_once(users=False):
    with contextlib.closing(FullLinks(users=users, writers=1)) as links:
        links.network.bandwidth.bytes_per_s[""] = 50_000
        links.write(200_000, count=1)
        links.wait(links.is_drained, limit_s=5)
        assert not links.failures


def test_a_repeat_is_recognized_under_its_users_id():
    test_a_slow_put_crosses_each_link_once(users=True)


@pytest.mark.slow
def test_a_returning_follower_gets_each_entry_once():
    with full_links(seed=3) as links:  # The time varies from 6 to 16 s with the seed.
        follower = next(node for node in links.nodes.values() if not node.leads(0))
        follower.crash(power=False)
        links.run(2)
        links.write(200_000, count=2)
        links.wait(lambda: not links.host.tasks)
        follower.start()
        links.wait(links.is_drained, limit_s=8 * 2 * 200_000 / BYTES_PER_S)


@pytest.mark.slow
@pytest.mark.parametrize(("fault", "limit_s"), [("kill", 0.6), ("pause", 2.5), ("cut", 2.5)])
def test_a_failed_leader_is_replaced(fault, limit_s):
    with full_links() as links:
        links.write(200_000, count=9)
        links.run(3)
        *others, leader = sorted(links.nodes.values(), key=lambda node: node.leads(0))
        if fault == "kill":
            leader.crash(power=False)
        elif fault == "pause":
            leader.pause(until=99)
        else:
            links.cut(links.network.cut, 99, leader.name)
        links.wait(lambda: all(any(n.leads(g) for n in others) for g in range(7)), limit_s)
