"""Calls that wait, with the sorted set example in the simulator."""

import sys

import pytest

from coterie.bench.verification.simulation.scenario import Options
from coterie.bench.verification.simulation.simulator import Simulation
from coterie.clients.core.policy import NOT_AFTER_US
from coterie.clients.core.waits import WaitingCall, Waits
from coterie.clients.errors import CoterieError, Indeterminate, Unavailable
from coterie.protocols.common import long_polls
from coterie.protocols.plugin_hosting.replica_plugins import plugins_of
from coterie.protocols.records import CLUSTER_VERSION
from coterie.protocols.waiting import would_block

from support.examples import imported
from support.simulated_fleet import Fleet

NAME = "sortedset"
SOON_S = 0.05

with imported(NAME) as sets:
    pass


@pytest.fixture(autouse=True)
def importable(monkeypatch):
    monkeypatch.setitem(sys.modules, sets.__name__, sets)


class User:
    def __init__(self, client, key="s"):
        self.client, self.key, self.warnings = client, key, []
        self.waits = Waits(client.core, client.now, self.warnings.append)
        client.core.add_plugin(self.waits, client.now())
        client.core.set_codec(client.scenario.codec, [NAME])

    def pop(self, seconds=1e6):
        call = WaitingCall(name=NAME, operation=sets.Pop("s"), ready=sets.Peek("s"), key=self.key)
        call.waits, call.deadline = True, self.client.now() + seconds
        self.waits.submit(call, self.client.now())
        self.client.turn()
        return call

    def add(self, member, name="s"):
        call = self.client.submit(NAME, sets.Add(name, member, 1.0), None, key=self.key)
        self.client.turn()
        return call

    def cancel(self, call):
        self.waits.cancel(call, self.client.now())
        self.client.turn()


def start():
    return Fleet(version=CLUSTER_VERSION, plugins=lambda: [sets.SortedSets()])


@pytest.fixture
def fleet():
    return start()


@pytest.fixture
def user(fleet):
    user = User(fleet.worker())
    added = user.add("connected", "another")
    fleet.until(lambda: added.completed, 5)
    return user


def members(node, group=1):
    return [
        m for name, m in plugins_of(node.engine.replicas[group]).machine(NAME).rows if name == "s"
    ]


def test_many_waiters_share_one_poll_and_are_served_in_order(fleet, user):
    pops = [user.pop() for _ in range(200)]
    fleet.wait(2)  # The cache's new home writes its list of holders once.
    fleet.requests.clear()
    replica = fleet.leader(1).engine.replicas[1]
    number = replica.number
    fleet.wait(10)
    assert fleet.requests["Peek"] <= 5 and fleet.requests.total() <= 10
    for pop in pops[:5]:
        user.add("a")
        fleet.wait(SOON_S)
        assert pop.result.member == "a"
    assert replica.number == number + 10


def test_a_leader_with_too_many_polls_is_not_flooded(fleet, user, monkeypatch):
    monkeypatch.setattr(long_polls, "POLLS_MAX", 0)
    pop = user.pop()
    fleet.wait(3)
    assert fleet.requests["Peek"] <= 10
    user.add("a")
    fleet.until(lambda: pop.completed, 0.5)


def test_a_call_that_always_loses_does_not_spin(fleet, user, monkeypatch):
    fleet.wait(1)  # Every replica applies the first operation unpatched.
    monkeypatch.setattr(sets.Sets, "apply", lambda *_: sets.EMPTY)
    monkeypatch.setattr(sets.Sets, "query", lambda *_: sets.First("a", 1.0, 0))
    user.pop()
    fleet.wait(1)
    assert fleet.requests["Pop"] <= 55


def test_writes_to_other_keys_cause_few_checks(fleet, user, monkeypatch):
    for number in range(300):
        user.client.submit(NAME, sets.Peek(str(number), 2_000_000), None, key="s", linger_s=2)
    user.client.turn()
    fleet.wait(0.1)
    checks = []
    monkeypatch.setattr(sets.Sets, "query", lambda *_: checks.append(1) or sets.EMPTY)
    for _ in range(100):
        user.add("a", "another")
        fleet.wait(0.005)
    assert 0 < len(checks) < 3_000


@pytest.mark.parametrize("fault", ["crash", "pause"])
def test_a_wait_moves_to_the_new_leader_at_once(fleet, user, fault):
    pop, old = user.pop(), fleet.leader(1)
    fleet.wait(0.1)
    old.crash() if fault == "crash" else old.pause(fleet.scheduler.now + 60)
    added = User(fleet.worker()).add("a")
    fleet.until(lambda: added.completed, 5)
    fleet.wait(SOON_S)
    assert pop.result.member == "a"


def test_a_deposed_leader_keeps_no_polls(fleet, user):
    pop, old = user.pop(), fleet.leader(1)
    fleet.wait(0.1)
    for node in fleet.nodes.values():
        if node is not old:
            node.crash()
    fleet.until(lambda: not old.leads(1), 10)
    assert not old.engine._plugins[NAME]._plugin._long_polls and not pop.completed


@pytest.mark.parametrize("closes", [False, True])
@pytest.mark.parametrize("after_s", [0, SOON_S])
def test_a_cancelled_pop_is_undone(fleet, user, after_s, closes):
    user.add("a")
    pop = user.pop()
    fleet.wait(after_s)
    user.cancel(pop)
    user.cancel(pop)
    if closes:
        user.client.close()
    fleet.wait(1)
    assert members(fleet.leader(1)) == ["a"] and fleet.requests["PutBack"] == 1


def test_an_attempt_in_flight_outlasts_the_wait(fleet, user):
    user.add("a")
    pop = user.pop(1e-6)
    fleet.wait(SOON_S)
    assert pop.result.member == "a"


def test_an_outage_loses_nothing(fleet, user):
    user.add("a")
    fleet.wait(SOON_S)
    for node in fleet.nodes.values():
        node.pause(fleet.scheduler.now + 8)
    sent, unsent = user.pop(1), User(fleet.worker()).pop(1)
    fleet.wait(12)
    assert (type(sent.result), type(unsent.result)) == (Indeterminate, Unavailable)
    assert members(fleet.leader(1)) == ["a"] and fleet.requests["PutBack"]


def test_a_cancelled_pop_whose_result_has_expired_is_logged(fleet, user):
    user.client.core.not_after_us = 300_000
    user.cancel(user.pop())
    user.client.receive = lambda *_: None
    fleet.wait(2)
    del user.client.receive
    fleet.until(lambda: user.warnings, 5)
    assert "Pop may stay applied" in user.warnings[0]


def test_a_timeout_and_a_close_leave_no_poll(fleet, user):
    pop = user.pop(0.1)
    fleet.wait(0.2)
    assert would_block(pop.result) and not user.client.core._partition_calls.pending()
    pop = user.pop()
    fleet.wait(0.2)
    user.client.close()
    assert type(pop.result) is CoterieError and user.client.core.closed


def test_a_plugin_in_group_0_waits_too(monkeypatch):
    monkeypatch.setattr(sets.SortedSets, "placement", "control")
    fleet = start()
    user = User(fleet.worker(), key=None)
    short, pop = user.pop(1), user.pop()
    fleet.wait(3)
    user.add("a")
    fleet.wait(SOON_S)
    assert would_block(short.result) and pop.result.member == "a"
    user.cancel(pop)
    fleet.wait(SOON_S)
    assert members(fleet.leader(0), 0) == ["a"]


@pytest.mark.slow
@pytest.mark.parametrize("seed", range(6))
def test_random_faults_neither_lose_nor_duplicate_a_member(seed):
    added, taken, popping = [], [], {}

    def start_pops(process):
        # Another workload shortens this, and an expired request has an unknown outcome.
        process.core.not_after_us = NOT_AFTER_US
        popping[process] = 0
        process.repeat(lambda: add(process), cancels=0.0)
        for _ in range(3):
            process.repeat(lambda: pop(process), cancels=0.3)

    async def add(process):
        member = str(process.random.random())
        await process.client.call(NAME, sets.Add("s", member, 1.0))
        added.append(member)

    async def pop(process):
        popping[process] += 1
        try:
            first = await process.client.call(NAME, sets.Pop("s"), wait=process.random.random())
            taken.append(first.member)
        finally:
            popping[process] -= not process.crashed

    def in_doubt(process):
        """The members that a crash of this client could take along."""
        return len(process.core._partition_calls.pending()) + popping[process]

    options = Options(seconds=10.0, groups=2)
    simulation = Simulation(seed, options, extra_plugins=lambda: [sets.SortedSets()])
    simulation.clients.workloads += (start_pops,)
    simulation.run()
    leader = next(node for node in simulation.nodes.values() if node.leads(1))
    found = taken + members(leader)
    assert taken and len(found) == len(set(found))
    crashed = [process for process in popping if not process.finishing]
    assert len(set(added) - set(found)) <= sum(map(in_doubt, crashed))


@pytest.mark.parametrize(("length", "lingers"), [(255, True), (5_000, False)])
def test_only_a_small_poll_stays_at_the_leader(fleet, user, length, lingers):
    call = user.pop()
    call.ready = sets.Peek("s" * length)
    fleet.until(lambda: call.line is not None, 5)
    assert bool(call.line.poll.operation.linger_us) == lingers
