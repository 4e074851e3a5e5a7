"""An edited or faulty plugin stops alone, and its previous code goes on with nothing lost."""

import importlib
import sys
from contextlib import nullcontext

import pytest

from coterie.nodes.engine.assembly import replicas_of
from coterie.nodes.fingerprint import fingerprint
from coterie.nodes.monitoring.health import HealthMonitor
from coterie.protocols.errors import Code
from coterie.protocols.placement.messages import RemoveMember
from coterie.protocols.plugin import Failure, Migration, Operation, StateMachine
from coterie.protocols.plugin_hosting.checksums import Checksums, History
from coterie.protocols.plugin_hosting.faults import HistoryChanged
from coterie.protocols.plugin_hosting.replica_plugins import plugins_of
from coterie.protocols.registry import builtin
from coterie.protocols.versions import CLUSTER, CLUSTER_VERSION, since, unsupported

from support.plugin_engines import NODES, Engines, recorded_entries
from support.sales_plugin import (
    Book,
    Longer,
    Sold,
    capped,
    code,
    limited,
    miscounted,
    raising,
    save,
    sell,
    stopped,
)


@pytest.mark.slow
@pytest.mark.parametrize(
    ("edit", "group", "version"),
    [(limited, 1, 1), (limited, 0, 2), (capped, 1, 2), (miscounted, 1, 1), (raising, 0, 1)],
)
def test_an_edit_is_refused_even_if_all_nodes_die_at_the_acknowledgement(edit, group, version):
    cluster = Engines(code(group=group))
    sell(cluster, 8, group, turns=0)
    while cluster.sequence not in cluster.results:
        cluster.run(1)
    cluster.settings = type(cluster.settings)(partitions=1, snapshot_operations=0)
    cluster.restart(code(b"new", group, version, apply=edit))
    assert stopped(cluster) == list(NODES) and "'sales'" in sell(cluster, 1, group).text
    cluster.restart(code(group=group))
    assert sell(cluster, 0, group) == Sold(8)
    cluster.assert_equal()


@pytest.mark.slow
@pytest.mark.parametrize("edit", [{"restore": lambda *_: None}, {"snapshot": lambda _: []}])
@pytest.mark.parametrize("loses_disk", [False, True])
def test_an_edit_that_loses_the_data_of_a_snapshot_is_refused(edit, loses_disk):
    cluster = Engines(code(), snapshot_operations=0)
    sell(cluster, 8, turns=50)
    save(cluster)
    if loses_disk:
        cluster.restart(code())  # The leader forgets the entries, and must send its snapshot.
    first = next(node for node in NODES if node != cluster.leader(1))
    if loses_disk:
        cluster.wipe(first)
    cluster.restart(code(b"new", **edit), nodes=[first])
    cluster.run(300)
    assert stopped(cluster) == [first]
    cluster.restart(code(b"new", **edit))
    save(cluster)
    assert stopped(cluster) == list(NODES)
    cluster.restart(code())
    assert sell(cluster, 0) == Sold(8)
    cluster.assert_equal()


def test_a_response_leaves_in_the_turn_that_applies_its_entry():
    cluster = Engines(code())
    sell(cluster, 8, turns=0)
    while not cluster.machine(cluster.leader(1)).total:
        cluster.run(1)
    assert cluster.results[cluster.sequence] == Sold(0)


def test_a_leader_that_can_append_no_checksums_acknowledges_nothing():
    cluster = Engines(code())
    leader = cluster.leader(1)
    sell(cluster, 8, turns=1)
    cluster.engines[leader].log.hosted.transfer_now(1, next(n for n in NODES if n != leader))
    cluster.run(30)
    assert cluster.results[cluster.sequence].code is Code.LEADER_LOST
    cluster.sequence -= 1
    assert sell(cluster, 8) == Sold(0) and sell(cluster, 0) == Sold(8)


def test_the_last_change_of_a_large_state_is_checked_at_the_next_election():
    cluster = Engines(code(padding=900_000))
    sell(cluster, 1), sell(cluster, 8)
    leader = cluster.leader(1)
    cluster.restart(code(b"new", padding=900_000, apply=capped), nodes=[leader])
    assert stopped(cluster) == [leader]


def test_a_state_with_many_rows_is_seldom_copied():
    copies = []
    cluster = Engines(code(size=lambda _: 100_000, snapshot=lambda _: copies.append(1) or []))
    assert [sell(cluster, 1) for _ in range(5)][-1] == Sold(4) and len(copies) == 1


def migrating(source, convert, old=Book):
    plugin = code(source, version=2, apply=limited)
    plugin.migrations = {1: Migration(lambda _: old(), convert)}
    return plugin


@pytest.mark.slow
def test_a_convert_that_raises_can_be_fixed():
    cluster = Engines(code())
    sell(cluster, 8)
    cluster.restart(migrating(b"faulty", raising))
    assert "convert from version 1 to 2" in sell(cluster, 0).text
    for node in NODES:
        cluster.restart(migrating(b"fixed", lambda old: old), nodes=[node])
    assert sell(cluster, 0) == Sold(8)
    cluster.assert_equal()


@pytest.mark.slow
def test_a_fix_can_bring_a_migration():
    cluster = Engines(code(apply=raising))
    sell(cluster, 8)
    for node in NODES:
        cluster.restart(migrating(b"fixed", lambda old: old), nodes=[node])
    assert sell(cluster, 0) == Sold(8)
    assert ("sales", 2) in cluster.engines["n0"].replicas[1].versions
    cluster.restart(migrating(b"later", raising))  # A finished `convert` does not run again.
    assert sell(cluster, 0) == Sold(8)


@pytest.mark.slow
def test_edited_nodes_only_follow_while_the_old_code_runs():
    cluster = Engines(code(), snapshot_operations=0, follower_apply_bytes=0)
    old = next(node for node in NODES if node != cluster.leader(1))
    edited = [node for node in NODES if node != old]
    for node in edited:
        cluster.restart(code(b"new", apply=limited), nodes=[node])
    assert not stopped(cluster) and cluster.leader(1) == old
    assert cluster.engines[edited[0]].status()["raft"]["edited_plugins"] == ["sales"]
    cluster.engines[old].log.transfer_leadership(1, edited[0])  # as an election might
    cluster.run(20)
    assert sell(cluster, 8, turns=300).code is Code.BUSY
    for engine in cluster.engines.values():  # Both come before the next checksums.
        engine.replicas[1].digest_at = engine.replicas[1].number + 1
        engine.log.groups[1].growth.bytes = 10**6
    assert sell(cluster, 8, turns=50) == Sold(0) and stopped(cluster) == edited
    cluster.restart(code())
    assert sell(cluster, 0) == Sold(8)
    assert [cluster.machine(node).total for node in NODES] == [8] * 3


@pytest.mark.slow
def test_a_harmless_edit_needs_no_ceremony():
    cluster = Engines(code(), snapshot_operations=0)
    sell(cluster, 8)
    save(cluster)
    cluster.restart(code())
    cluster.wipe("n0")
    for node in NODES:
        cluster.restart(code(b"new", result=Longer), nodes=[node])
        assert sell(cluster, 0).before == 8
    assert all(engine.hosted.code.should_lead() for engine in cluster.engines.values())
    cluster.assert_equal()


@pytest.mark.parametrize("options", [{}, {"source": None}])
def test_unchanged_or_unchecked_code_is_never_refused(options):
    cluster = Engines(code())
    sell(cluster, 8)
    cluster.restart(code(apply=miscounted, **options))
    assert sell(cluster, 0) == Sold(9)


@pytest.mark.slow
def test_a_lost_disk_is_resynced_while_the_plugin_is_stopped():
    cluster = Engines(code(), snapshot_operations=0)
    sell(cluster, 8), sell(cluster, 0)
    leader = cluster.engines[cluster.leader(1)]
    save(cluster)
    cluster.wipe(lost := next(node for node in NODES if node != leader.identity.node))
    cluster.restart(code(b"new", restore=raising))
    cluster.run(500)
    engine = cluster.engines[lost]
    terms = [group.term for group in engine.log.groups.values()]
    cluster.run(500)
    assert terms == [group.term for group in engine.log.groups.values()]
    assert stopped(cluster) == list(NODES) and not HealthMonitor(engine).check(engine.now)
    cluster.restart(code(b"fixed"))
    assert cluster.machine(lost).total == 8
    assert sell(cluster, 0) == Sold(8)


@pytest.mark.slow
@pytest.mark.parametrize("group", [0, 1])
def test_the_leader_is_removed_while_the_plugin_is_stopped(group):
    cluster = Engines(code(group=group, apply=raising))
    sell(cluster, 8, group, turns=100)
    assert stopped(cluster) == list(NODES)
    leader = cluster.leader(group)
    cluster.call("placement", 0, RemoveMember(leader), turns=500)
    rest = [node for node in NODES if node != leader]
    for node in rest:
        assert [list(one.members) for one in cluster.engines[node].log.groups.values()] == [
            rest
        ] * 2
        assert "'sales' failed in apply" in sell(cluster, 0, group).text
        cluster.restart(code(b"fixed", group), nodes=[node])
    assert sell(cluster, 0, group) == Sold(8)


def test_checksums_begin_with_the_upgrade_and_cover_older_entries():
    recording = "a sale of 8 at version 6"
    assert not any(b"/checksums" in one.payload for one in recorded_entries(recording, group=1))
    cluster = Engines(code(), recording=recording)
    replicas = replicas_of([*builtin(), code(b"new", apply=limited)()])
    for number, group in cluster.engines["n0"].log.groups.items():  # as in `coterie recover`
        list(map((replica := replicas.make(number)).apply, group.log.entries))
    assert "previous code" in str(plugins_of(replica).faults())
    cluster.restart(code(b"new", apply=limited))
    assert stopped(cluster) == list(NODES)


@pytest.mark.parametrize(
    ("old", "new", "is_same"),
    [
        (Sold({0, 8}), Sold({*[8, 0]}), True),
        (Sold({"a": 1, "b": 2}), Sold({"b": 2, "a": 1}), True),
        (Sold([Sold(1)]), Longer((Longer(1, "a"),), "b"), True),
        (Failure(Code.FULL, "a"), Failure(Code.FULL, "b"), True),
        (Failure(Code.FULL), Sold(1), False),
        (Sold([1, 2]), Sold([2, 1]), False),
        (Sold({"a": 1, "b": 2}), Sold({"a": 2, "b": 1}), False),
    ],
)
def test_which_results_count_as_equal(old, new, is_same):
    leader, follower = History(b"old"), History(b"new")
    for history, result in ((leader, old), (follower, new)):
        history.add_result(result)
        history.end_entry(1)
    logged = Checksums("sales", b"old", dict(leader.unchecked))
    with nullcontext() if is_same else pytest.raises(HistoryChanged):
        follower.compare(logged)
    assert not follower.unchecked


@pytest.mark.slow
@pytest.mark.parametrize(("main", "edited"), [("shop", "shop"), ("shop/__init__", "shop/a/rules")])
def test_a_fingerprint_covers_the_whole_package(tmp_path, monkeypatch, main, edited):
    (tmp_path / edited).parent.mkdir(parents=True, exist_ok=True)
    (tmp_path / f"{main}.py").write_text("class P: ...")
    monkeypatch.syspath_prepend(tmp_path)
    plugin = importlib.import_module("shop").P

    def of(most):
        (tmp_path / f"{edited}.py").write_text(f"most = {most}")
        return fingerprint(plugin)

    assert of(1) == of(1) != of(2)
    del sys.modules["shop"]


@pytest.mark.parametrize("line", ["from rules import most", "def f(): import os, gone, rules as r"])
def test_a_fingerprint_follows_imports_within_the_distribution(tmp_path, monkeypatch, line):
    owners = {"shop": ["shop"], "rules": ["shop"], "library": ["library"]}
    monkeypatch.setattr("coterie.nodes.fingerprint.packages_distributions", lambda: owners)
    (tmp_path / "shop").mkdir()
    (tmp_path / "shop/.#lock.py").symlink_to("an editor's lock")
    sources = {"shop/__init__": line, "rules": "import shop, loose, library", "loose": "("}
    for name, source in {**sources, "library": ""}.items():
        (tmp_path / f"{name}.py").write_text(source)
    monkeypatch.syspath_prepend(tmp_path)
    plugin = type("P", (), {"__module__": "shop"})
    for name, counts in {"library": False, "loose": True, "rules": True}.items():
        before = fingerprint(plugin)
        (tmp_path / f"{name}.py").write_text("most = 5")
        assert (fingerprint(plugin) != before) is counts


def test_errors_name_the_right_step():
    replica, faults = replicas_of([code(size=StateMachine.size)()]).make(1), []
    replica.set_versions((("sales", 1),))
    plugins_of(replica).installed["sales"].on_fault = lambda *fault: faults.append(fault)
    assert replica.size() == 0 and "Edited must define size()" in str(faults)

    @since(2, plugin=True)
    class Reset(Operation, frozen=True, tag=2):
        pass

    text = unsupported("sales", Reset(), {CLUSTER: CLUSTER_VERSION}).text
    assert "restart each" in text and "upgrade finish" not in text
