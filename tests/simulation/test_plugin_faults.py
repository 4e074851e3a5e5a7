"""A third-party plugin's bug fails one call, and its items expire in a quiet group."""

import json
from typing import ClassVar

import pytest

from coterie.bench.verification.simulation import scenario
from coterie.bench.verification.simulation.network import Conditions
from coterie.clients.core.policy import RETRYABLE
from coterie.nodes.monitoring.health import HealthMonitor
from coterie.nodes.server import turn
from coterie.protocols.checking import BAD_NAME, ValidatingPlugin, refuse_name
from coterie.protocols.errors import Code, definite
from coterie.protocols.placement.messages import ReadState
from coterie.protocols.plugin import Failure, Replicated, Request, leader_command
from coterie.protocols.plugin_hosting.replica_plugins import plugins_of
from coterie.protocols.raft.settings import Settings
from coterie.protocols.session.messages import KeepAliveRequest, OpenSession

from support.one_partition import SECOND, OnePartition
from support.rows_plugin import Changed, Expire, Get, Number, Put, Rows, Table, Unlisted


class Cluster(OnePartition):
    def __init__(self, group=1, nodes=1):
        self.group, self.logged, self.responses = group, [], {}

        class Placed(Rows):
            placement = "partitioned" if group else "control"

        super().__init__(nodes, lambda: [Placed()])
        self.cluster.checker.on_effects = self.on_effects

    def on_effects(self, effects):
        self.logged += [reason for _, reason in effects.warnings]
        for request, results in effects.responses:
            self.responses.update(zip(request.sequences, results, strict=True))

    def leader(self):
        self.wait_for(lambda: any(node.leads(self.group) for node in self.nodes.values()), 9)
        return next(node for node in self.nodes.values() if node.leads(self.group))

    @property
    def replica(self):
        return self.leader().engine.replicas[self.group]

    def call(self, *operations, plugin="rows", session=0):
        node = self.leader()
        numbers = list(range(self.sequence, self.sequence + len(operations)))
        self.sequence += len(operations)
        node.engine.begin(node.now())
        until_us = node.engine.log.log_time_us(self.group) + SECOND
        node.engine.on_request(
            Request(plugin, 7, session, self.group, 0, until_us, numbers, list(operations), "c")
        )
        node.run_at(1.0)  # for a turn
        self.wait_for(lambda: all(number in self.responses for number in numbers))
        return [self.responses[number] for number in numbers]


@pytest.fixture(autouse=True)
def calm(monkeypatch):
    monkeypatch.setattr(scenario, "draw_settings", lambda *_: Settings(partitions=1))
    monkeypatch.setattr(scenario, "draw_conditions", lambda _: Conditions())


def bug(*_):
    raise KeyError("bug")


def assert_fault(result, words):
    assert result.code not in RETRYABLE and "'rows'" in result.text and words in result.text


invalid_results = pytest.mark.parametrize(
    ("make", "words"),
    [
        (lambda: None, "NoneType"),
        (Unlisted, "not listed"),
        (lambda: Get("a"), "Get"),
        (lambda: Number(None), "Expected `int`"),
        (lambda: Number(object()), "cannot be encoded"),
        (lambda: Number(1 << 70), "OverflowError"),
        (lambda: Number(1, padding=bytes(9 << 20)), "too large"),
        (lambda: Failure("text"), "wrong type"),
    ],
)


@invalid_results
def test_an_invalid_result_fails_only_its_call(monkeypatch, make, words):
    for method in ("put", "query"):
        monkeypatch.setattr(Table, method, lambda _, __, one: Number(1) if one.name else make())
    sim = Cluster()
    for kind in (Get, Put):
        good, bad = sim.call(kind("a"), kind(""))
        assert good == Number(1) and definite(bad.code) is (kind is Get)
        assert_fault(bad, words)


def test_a_query_that_raises_fails_alone_and_is_logged_once(monkeypatch):
    monkeypatch.setattr(Table, "query", lambda _, __, get: Number(1) if get.name else bug())
    sim = Cluster()
    for _ in range(3):
        first, bad, last = sim.call(Get("a"), Get(""), Get("b"))
        assert first == last == Number(1)
        assert_fault(bad, "Get: KeyError: 'bug'")
    assert len(sim.logged) == 1 and "test_plugin_faults.py" in sim.logged[0]


@pytest.mark.parametrize("on_read", [Replicated.on_read, lambda *given: Replicated.on_read(*given)])
def test_a_check_refuses_a_query_beside_valid_ones(monkeypatch, on_read):
    monkeypatch.setattr(Rows, "on_read", on_read)

    class Checked(ValidatingPlugin, Rows):
        checks: ClassVar = {Get: refuse_name}

    monkeypatch.setitem(globals(), "Rows", Checked)
    assert Cluster().call(Get("a"), Get(""), Get("b")) == [Number(0), BAD_NAME, Number(0)]


def test_the_responses_beside_a_query_that_raises_stay_bounded(monkeypatch):
    large = Number(1, padding=bytes(3 << 20))
    monkeypatch.setattr(Table, "query", lambda _, __, get: large if get.name else bug())
    results = Cluster().call(Get(""), *[Get("a")] * 4)
    assert results[1:3] == [large] * 2 and {one.code for one in results[3:]} == {Code.BUSY}


def test_on_request_fails_only_the_call_for_which_it_raises(monkeypatch):
    def on_request(self, request):
        assert all(one.name for one in request.operations)
        Replicated.on_request(self, request)

    monkeypatch.setattr(Rows, "on_request", on_request)
    bad, good = Cluster().call(Put(""), Put("a"))
    assert good == Number(1) and definite(bad.code)
    assert_fault(bad, "AssertionError")


@pytest.mark.parametrize("broken", [bug, lambda self, _, token, *__: self.port.reply(token, [])])
@pytest.mark.parametrize(("hook", "kind"), [("on_applied", Put), ("on_read", Get)])
def test_a_faulty_callback_fails_its_call(monkeypatch, hook, kind, broken):
    monkeypatch.setattr(Rows, hook, broken)
    assert_fault(Cluster().call(kind("a"))[0], "Error")


@pytest.mark.parametrize("broken", [bug, lambda *_: {"a": object()}])
def test_the_node_goes_on_without_the_other_hooks(monkeypatch, broken):
    for hook in ("flush", "deadline", "on_leader", "is_idle", "status", "request_fan_out"):
        monkeypatch.setattr(Rows, hook, broken, raising=False)
    for hook in ("size", "footprint", "deadlines_pending", "next_internal", "release"):
        monkeypatch.setattr(Table, hook, broken, raising=False)
    sim = Cluster()
    assert sim.call(Put("a")) == [Number(1)]
    engine = sim.leader().engine
    json.dumps(engine.status()["rows"])
    assert sim.replica.size()
    (spare := engine.replicas.make(1)).set_versions(sim.replica.versions)
    list(spare.release())
    sim.wait(7)
    for hook in ("status", "size", "release"):
        assert sum(f"'rows' failed in {hook}" in line for line in sim.logged) == 1


def test_a_deadline_that_raises_does_not_keep_the_node_busy(monkeypatch):
    calls = []
    monkeypatch.setattr(Rows, "deadline", lambda _: 0.0)
    monkeypatch.setattr(Rows, "on_deadline", lambda _: bug(calls.append(1)))
    Cluster()
    assert 1 < len(calls) < 40


@pytest.mark.parametrize("notification", [None, Changed(None), Changed(object()), Number(1)])
def test_an_invalid_notification_is_dropped(monkeypatch, notification):
    monkeypatch.setattr(Table, "put", lambda _, at, __: at.notify(7, notification) or Number(1))
    sim = Cluster()
    assert sim.call(Put("a")) == [Number(1)]
    assert "rows' failed in a notification" in sim.logged[0]


@pytest.mark.parametrize("operation", [Expire(None), Expire(object()), None, Get("a")])
def test_an_invalid_proposal_stays_out_of_the_log(monkeypatch, operation):
    monkeypatch.setattr(Rows, "command", lambda *_: leader_command("rows", [operation]))
    sim = Cluster()
    number = sim.replica.number
    assert_fault(sim.call(Put("a"))[0], "a proposal")
    assert sim.replica.number == number


@pytest.mark.parametrize("broken", [bug, lambda *_: Failure(None)])
def test_a_faulty_wait_state_leaves_the_session_alive(monkeypatch, broken):
    monkeypatch.setattr(Table, "wait_state", broken)
    sim = Cluster(group=0)
    (opened,) = sim.call(OpenSession(attempt=1, ttl_us=9 * SECOND, name=""), plugin="session")
    keepalive = KeepAliveRequest(keep_alive=True, waits=(("rows", 1),))
    (response,) = sim.call(keepalive, plugin="session", session=opened.session)
    assert response.kept_alive
    assert_fault(response.failures[0][1], "wait_state")


groups = pytest.mark.parametrize("group", [0, 1])


@pytest.mark.slow
@groups
@pytest.mark.parametrize("way", ["is_overdue", "time_us", "on_read"])
def test_an_item_expires_for_reads_and_never_returns(monkeypatch, group, way):
    monkeypatch.delattr(Table, "next_internal")
    if way == "time_us":
        monkeypatch.setattr(
            Table, "query", lambda self, at, _: Number(int(self.rows["a"] > at.real_time_us))
        )
    elif way == "on_read":
        monkeypatch.setattr(Rows, "on_read", lambda *arguments: Replicated.on_read(*arguments))
    sim = Cluster(group, nodes=3)
    sim.call(Put("a", 8 * SECOND))
    sim.wait(7.8)
    assert sim.call(Get("a")) == [Number(1)]
    sim.wait(0.2)
    assert sim.call(Get("a")) == [Number(0)]
    sim.outage("restart", 0.01)
    assert sim.call(Get("a")) == [Number(0)]


@groups
def test_expired_items_are_removed_and_then_nothing_is_written(group):
    sim = Cluster(group, nodes=3)
    sim.call(Put("a", 7 * SECOND))
    sim.leader().crash()
    sim.wait(6.5)
    assert plugins_of(sim.replica).machine("rows").rows
    sim.wait(2)
    assert not plugins_of(sim.replica).machine("rows").rows
    applied = sim.replica.applied
    sim.wait(6)
    assert sim.replica.applied == applied and sim.leader().engine.log.groups[group].hibernating


def test_a_distant_deadline_costs_a_partition_no_entry():
    sim = Cluster()
    sim.call(Put("a"))
    sim.wait(6)
    applied = sim.replica.applied
    sim.wait(6)
    assert sim.call(Get("a")) == [Number(1)] and sim.replica.applied == applied


def test_a_restart_sets_a_deadline_in_group_0_back_only_a_little():
    sim = Cluster(group=0)
    sim.call(Put("a", 20 * SECOND))
    sim.wait(19)
    sim.outage("restart", 0.01)
    sim.wait(7)
    assert sim.call(Get("a")) == [Number(0)]


def test_an_expiry_that_removes_nothing_does_not_flood_the_log(monkeypatch):
    monkeypatch.setattr(Table, "next_internal", lambda _: (0, Expire()))
    assert 1 < Cluster().replica.number < 9


def test_a_snapshot_that_raises_fails_no_backup(monkeypatch):
    sim = Cluster(group=0)
    monkeypatch.setattr(Table, "snapshot", bug)
    # The command repeats its request while the leader reads the plugin's journal from disk.
    *refusals, piece = (sim.call(ReadState(copy, 0), plugin="placement")[0] for copy in range(3))
    assert refusals[0].code is Code.BUSY
    assert b"/journal/rows" in piece.data


@pytest.mark.slow
@pytest.mark.parametrize("broken", [bug, lambda _: [bytes(2 << 20), "text"]])
def test_a_plugin_serves_and_is_saved_although_its_snapshot_fails(monkeypatch, broken):
    sim = Cluster()
    engine = sim.leader().engine
    with monkeypatch.context() as patch:
        patch.setattr(Table, "snapshot", broken)
        assert sim.call(Put("a")) == [Number(1)]
        engine.log.snapshots.schedule(engine.log.groups[1])
        sim.wait_for(lambda: engine.log.groups[1].snapshot)
        assert sim.call(Put("a")) == [Number(1)]
        assert not HealthMonitor(engine).check(engine.now)
        assert [name for name, _ in engine.status()["raft"]["unsaved_plugins"]] == ["rows"]
        assert len(sim.logged) == 1 and "failed in snapshot" in sim.logged[0]
        sim.outage("restart", 0.01)
        assert sim.call(Get("a")) == [Number(1)]
        engine = sim.leader().engine
        engine.log.snapshots.schedule(engine.log.groups[1])
        sim.wait_for(lambda: engine.status()["raft"]["unsaved_plugins"])
    sim.wait_for(lambda: not engine.status()["raft"]["unsaved_plugins"], 9)


def test_a_slow_disk_refuses_only_the_reads_that_need_the_time(monkeypatch):
    sim = Cluster()
    sim.call(Put("a", SECOND // 10), Put("b"))
    monkeypatch.setattr(turn, "BACKLOG_RECORDS", -1)
    sim.wait(0.2)
    assert sim.call(Get("a")) == [turn.DISK_IS_SLOW]
    assert sim.call(Get("b")) == [Number(1)]
