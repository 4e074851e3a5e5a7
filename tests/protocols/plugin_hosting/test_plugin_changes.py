"""Enabling and removing a plugin, and running without one."""

import pytest

from coterie.bench.verification.simulation.counter import CounterMachine
from coterie.bus.frame import Kind
from coterie.clients.core.policy import RETRYABLE
from coterie.nodes.engine.assembly import bus_codec, replicas_of
from coterie.nodes.server.unknown_plugins import refuse_unknown
from coterie.protocols.errors import Code, definite
from coterie.protocols.placement.messages import Changed, ReadState, SetPlugin
from coterie.protocols.plugin import (
    Cancel,
    Failure,
    Migration,
    Operation,
    Query,
    Replicated,
    Result,
)
from coterie.protocols.plugin_hosting.faults import UnsupportedVersion
from coterie.protocols.registry import builtin
from coterie.protocols.session.messages import EndSession, OpenSession, SessionEnded
from coterie.protocols.versions import Stage, is_upgrade, with_stage

from support.plugin_engines import NODES, Engines, recorded_entries


class Add(Operation, frozen=True, tag=0):
    amount: int = 1


class Wait(Query, frozen=True, tag=1):
    pass


class Total(Result, frozen=True, tag=2):
    total: int


class Machine(CounterMachine):
    """A session holds the whole total."""

    def apply(self, moment, add):
        return super().apply(moment, add) if add.amount else Failure(Code.MALFORMED, "zero")

    def end_session(self, moment, session, limit):
        released = min(limit, self.total)
        self.total -= released
        return released

    def size(self):
        return self.total


class Demo(Replicated):
    name, placement, messages = "demo", "partitioned", (Add, Wait, Total)
    kind, waiting = Machine, None

    def machine(self, group):
        return self.kind(Total)

    def on_read(self, group, request):
        self.waiting = request

    def on_leader(self, group, leader, term):
        if self.waiting and group == self.waiting.group and leader != self.port.node:
            self.port.reply(self.waiting, [Failure(Code.NOT_LEADER)])

    def status(self):
        return {"total": self.port.machine(1).total, "leader": self.port.leader(1)[0]}


class ControlDemo(Demo):
    placement = "control"


def fail(*_):
    raise KeyError("oops")


def broken(method, base=Demo):
    return type("Broken", (base,), {"kind": type("Faulty", (Machine,), {method: fail})})


def change(cluster, enabled, removals=0, name="demo"):
    return cluster.call("placement", 0, SetPlugin(name, enabled, removals), turns=100)


def add(cluster, amount=1):
    return cluster.call("demo", 1, Add(amount))


def open_session(cluster):
    return cluster.call("session", 0, OpenSession(attempt=1, ttl_us=10**9, name="")).session


def test_enabling_waits_for_the_command_and_for_every_node():
    cluster = Engines()
    cluster.restart(Demo, nodes=["n0"])
    assert "not installed on n1, n2" in change(cluster, True).text
    cluster.assert_equal()
    cluster.restart(Demo)
    refusal = add(cluster)
    assert refusal.code is Code.UNSUPPORTED and "'coterie plugin enable demo'" in refusal.text
    assert cluster.engines["n0"].status()["demo"] == {"total": 0, "leader": None}
    del cluster.engines["n2"]
    cluster.run(200)
    assert "no response from n2" in change(cluster, True).text
    cluster.restart(Demo, nodes=["n2"])
    assert [change(cluster, True), add(cluster)] == [Changed(), Total(1)]
    assert [change(cluster, True, removals=0), add(cluster)] == [Changed(), Total(2)]
    cluster.assert_equal()


def test_a_node_responds_for_a_plugin_that_it_has_never_seen():
    cluster, codec = Engines(), bus_codec([Demo()])
    (frame,) = codec.encode_request("demo", 0, 7, 0, 1, 0, 0, [5], [Add()])
    for node, engine in cluster.engines.items():
        response = refuse_unknown(engine, frame)
        (failure,) = codec.decode(response, 0, [Kind.RESPONSE], first_contact=True)[2].results
        assert failure.code is (Code.UNSUPPORTED if node == cluster.leader(1) else Code.NOT_LEADER)
        assert refuse_unknown(engine, frame[:-1]) is None


def test_a_partition_that_missed_the_removal_starts_empty():
    cluster = Engines(Demo)
    assert add(cluster) == Total(1)
    cluster.cut = [1]
    cluster.restart(Demo)
    assert [change(cluster, False), change(cluster, True, 1)] == [Changed()] * 2
    assert cluster.engines["n0"].gate.failures("demo", 1, [Add()])
    cluster.cut = []
    cluster.run(200)
    assert add(cluster) == Total(1)
    change(cluster, False)  # a late copy
    change(cluster, True, removals=5)
    assert add(cluster) == Total(2)
    cluster.assert_equal()


def test_a_partitions_leader_that_missed_the_enabling_asks_for_a_retry():
    cluster = Engines(Demo)
    assert change(cluster, False) == Changed()
    engine = cluster.engines[cluster.leader(1)]
    outdated = engine.log.configuration()
    assert change(cluster, True, removals=1) == Changed()
    engine.log.configuration = lambda: outdated  # as if its replica of group 0 were behind
    assert engine.gate.refusal("demo", 1).code is Code.BUSY


def test_outdated_versions_are_no_upgrade():
    stages = [Stage(0, 0), Stage(0, 1), Stage(0, 2), Stage(1, 0), Stage(1, 1), Stage(2, 0)]
    for old in stages:
        for new in stages:
            assert is_upgrade(*(with_stage((), "demo", one) for one in (new, old))) == (new > old)


@pytest.mark.parametrize("plugins", [(), (broken("apply"),)])
def test_a_resynced_node_skips_the_entries_of_a_removed_plugin(plugins):
    cluster = Engines(Demo, digest_operations=2)
    add(cluster), add(cluster, 0), change(cluster, False)
    cluster.wipe("n2")
    cluster.restart(*plugins, nodes=["n2"])
    cluster.assert_equal()


@pytest.mark.parametrize("version", [5, 6])
def test_a_node_that_was_down_for_the_removal_needs_no_package(version):
    recording = f"demo in a partition at version {version}"
    cluster = Engines(Demo, recording=recording, digest_operations=2)
    assert cluster.machine("n2", "demo").total == 50
    del cluster.engines["n2"]
    cluster.run(200)
    assert change(cluster, False) == Changed()
    assert add(cluster).code is Code.UNSUPPORTED
    cluster.restart()
    cluster.assert_equal()


def test_sessions_and_numbers_do_not_depend_on_a_plugin():
    cluster = Engines(ControlDemo)
    cluster.restart(nodes=["n2"])
    session = open_session(cluster)
    for amount in (0, 500_000):
        cluster.call("demo", 0, Add(amount), session=session)
        cluster.call("demo", 0, Cancel(cluster.sequence), session=session)
    cluster.call("session", 0, EndSession(session))
    assert cluster.machine("n0", "demo", 0).total == 0
    change(cluster, False)
    cluster.assert_equal()


@pytest.mark.parametrize("step", ["a cancel", "an ended session"])
def test_an_old_entry_that_depends_on_the_plugin_is_never_guessed(monkeypatch, step):
    recording = f"demo with {step} at version 5"
    with pytest.raises(UnsupportedVersion, match="needs demo: install that plugin"):
        replay_without_plugins(recording)
    monkeypatch.setattr(Engines, "keeps_entries", True)
    cluster = Engines(ControlDemo, recording=recording)
    follower = next(node for node in NODES if node != cluster.leader(0))
    cluster.restart(nodes=[follower])
    assert not cluster.stops
    change(cluster, False)
    cluster.wipe(follower)
    cluster.restart(nodes=[follower])
    cluster.assert_equal()


def replay_without_plugins(recording):
    """As `coterie recover --without-plugin` does."""
    replica = replicas_of(builtin()).make(0)
    for entry in recorded_entries(recording, group=0):
        replica.apply(entry)
    return replica


def test_old_sessions_do_not_need_a_partitioned_plugin():
    recording = "demo in a partition at version 5"
    complete = replicas_of([*builtin(), Demo()]).make(0)
    results = [complete.apply(entry) for entry in recorded_entries(recording, group=0)]
    assert [[SessionEnded()]] in results
    assert replay_without_plugins(recording).number == complete.number


def test_digests_agree_after_a_node_has_skipped_a_failed_operation():
    cluster = Engines(ControlDemo, digest_operations=1)
    cluster.restart(nodes=["n2"])
    cluster.call("demo", 0, Add(0), session=open_session(cluster))
    change(cluster, False)
    open_session(cluster)
    assert not cluster.stops and cluster.engines["n2"].log.digests.compared


def test_a_removal_ends_waiting_calls():
    cluster = Engines(Demo)
    assert cluster.call("demo", 1, Wait()) is None
    waiting = cluster.sequence
    change(cluster, False)
    assert cluster.results[waiting].code is Code.NOT_LEADER
    assert cluster.call("demo", 1, Wait()).code is Code.UNSUPPORTED


@pytest.mark.slow
@pytest.mark.parametrize("wiped", [False, True])
def test_a_node_without_the_plugin_loses_nothing(wiped):
    cluster = Engines(Demo, snapshot_operations=1, digest_operations=1)
    add(cluster), add(cluster)
    cluster.restart(Demo)
    if wiped:
        cluster.wipe("n2")
    cluster.restart(nodes=["n2"])
    assert [add(cluster).total for _ in range(30)][-1] == 32
    assert not cluster.stops
    cluster.restart(Demo, nodes=["n2"])
    cluster.assert_equal()


def test_retries_in_a_session_end_once_no_node_has_the_plugin():
    cluster = Engines(ControlDemo)
    cluster.restart()
    code = cluster.call("demo", 0, Add()).code
    assert code not in RETRYABLE and not definite(code)
    leader = cluster.engines[cluster.leader(0)]
    leader.log.groups[0].voting_peers[0].incomplete = False
    assert leader.gate.refusal("demo", 0).code is Code.BUSY


def test_retries_in_a_session_do_not_wait_for_a_node_that_is_down():
    cluster = Engines(ControlDemo)
    del cluster.engines["n2"]
    cluster.restart(nodes=["n0", "n1"])
    assert cluster.call("demo", 0, Add()).code not in RETRYABLE


def test_leaders_without_the_plugin_give_way_and_make_backups():
    cluster = Engines(Demo)
    cluster.restart()
    piece = cluster.call("placement", 1, ReadState(1, 0))
    assert piece.last
    other = next(node for node in NODES if node not in map(cluster.leader, (0, 1)))
    cluster.restart(Demo, nodes=[other])
    cluster.run(300)
    assert [cluster.leader(0), cluster.leader(1), add(cluster)] == [other, other, Total(1)]


@pytest.mark.slow
@pytest.mark.parametrize("fixes", [False, True])
@pytest.mark.parametrize("step", ["apply of Add", "cancel of Total", "end_session", "convert"])
def test_a_crash_names_its_cause_and_has_two_ways_back(step, fixes):
    fixed, faulty = ControlDemo, broken(step.split()[0], ControlDemo)
    cluster = Engines(faulty)
    session = open_session(cluster)
    cluster.call("demo", 0, Add(), session=session)
    if step == "convert":
        fixed = type("Fixed", (ControlDemo,), {"version": 2})
        migration = Migration(lambda _: Machine(Total), fail)
        faulty = type("Faulty", (fixed,), {"migrations": {1: migration}})
    elif step == "end_session":
        cluster.call("session", 0, EndSession(session))
    elif step.startswith("cancel"):
        cluster.call("demo", 0, Cancel(cluster.sequence), session=session)
    cluster.restart(faulty)
    assert not cluster.stops
    for request in (Add(), Wait()):
        failure = cluster.call("demo", 0, request)
        assert failure.code not in RETRYABLE and definite(failure.code) == (request == Wait())
        text = failure.text
        assert f"plugin 'demo' failed in {step}" in text and "KeyError: 'oops'" in text
    assert (open_session(cluster) == session) == (step != "end_session")
    if fixes:
        cluster.restart(fixed)
        assert cluster.call("demo", 0, Add()) == Total(1 if step == "end_session" else 2)
    else:
        assert change(cluster, False) == Changed()
        cluster.wipe("n2")
        cluster.restart(faulty, nodes=["n2"])
        cluster.restart(faulty)
    cluster.assert_equal()


def test_a_node_needs_the_plugins_of_a_cluster_that_could_not_remove_them():
    cluster = Engines(recording="demo in a partition at version 5")
    assert "lacks demo 1: install that plugin" in cluster.stops["n2"]


def test_only_third_party_plugins_are_removable():
    cluster = Engines()
    for name in ("cluster version", "removals of demo", *(plugin.name for plugin in builtin())):
        assert "built in" in change(cluster, False, name=name).text
