"""A member that has missed a plugin's rollout is unhealthy. A rollout or a rollback is not."""

import pytest

from coterie.nodes.admin.diagnosis.processes import plugin_differences
from coterie.nodes.admin.report import decode_all
from coterie.nodes.monitoring.health import HealthMonitor

from support.plugin_engines import NODES, Engines
from support.sales_plugin import Book, Sold, code, raising, save, sell


def picky(book, moment, sale):
    return raising(book) if sale.count == 3 else Book.apply(book, moment, sale)


def outdated(cluster):
    return [
        node
        for node, engine in cluster.engines.items()
        if any("outdated" in one.message for one in HealthMonitor(engine).check(engine.now))
    ]


def named_by_status(cluster):
    reports = decode_all({node: engine.status() for node, engine in cluster.engines.items()})
    problems = plugin_differences(reports, cluster.nodes)
    return [one.message.split()[0] for one in problems if one.code == "plugin_differs"]


def miss_a_fix(group, nodes=NODES):
    """Return the cluster, and the engine of the node n0, which is away."""
    cluster = Engines(code(group=group, apply=picky), nodes=nodes, repair_s=2.0)
    assert sell(cluster, 1, group) == Sold(0)
    away = cluster.engines.pop("n0")
    for node in nodes[1:]:
        cluster.restart(code(b"fixed", group=group), nodes=[node], turns=300)
    cluster.run(500)
    assert not any(engine.hosted.code.edited for engine in cluster.engines.values())
    return cluster, away


@pytest.mark.slow
@pytest.mark.parametrize("nodes", [NODES, (*NODES, "n3")])
@pytest.mark.parametrize("gets_snapshot", [False, True])
@pytest.mark.parametrize("group", [0, 1])
def test_a_member_that_returns_with_the_old_code_is_named(group, gets_snapshot, nodes):
    cluster, _ = miss_a_fix(group, nodes)
    if gets_snapshot:
        save(cluster, 0)
        cluster.restart(code(b"fixed", group=group), nodes=nodes[1:])
    cluster.restart(code(group=group, apply=picky), nodes=["n0"], turns=1000)
    assert bool(cluster.engines["n0"].log.snapshots.installed) >= gets_snapshot
    assert outdated(cluster) == named_by_status(cluster) == ["n0"]
    assert cluster.leader(group) != "n0" and sell(cluster, 3, group, turns=50) == Sold(1)
    stops = cluster.engines["n0"].status()["raft"]["stopped_plugins"]
    assert [step for _, _, step in stops] == ["install the same packages as on the other nodes"]
    cluster.restart(code(b"fixed", group=group), nodes=["n0"], turns=500)
    assert not outdated(cluster)


def test_a_member_that_was_only_paused_is_named():
    cluster, away = miss_a_fix(1)
    cluster.engines["n0"] = away
    cluster.run(500)
    assert outdated(cluster) == ["n0"]


@pytest.mark.slow
@pytest.mark.parametrize("group", [0, 1])
def test_no_node_of_a_rollout_or_a_rollback_is_outdated(group):
    cluster = Engines(code(group=group, apply=picky), repair_s=2.0)
    sell(cluster, 3, group, turns=200)
    for source in (b"fixed", b"edited", b"fixed"):
        for node in NODES:
            cluster.restart(code(source, group=group), nodes=[node], turns=400)
            assert not outdated(cluster)


def test_status_names_the_minority_during_a_rollout():
    cluster = Engines(code())
    sell(cluster, 1)
    for node, named in (("n1", ["n1"]), ("n2", ["n0"]), ("n0", [])):
        cluster.restart(code(b"edited"), nodes=[node], turns=400)
        assert named_by_status(cluster) == named


def test_status_names_a_member_that_is_down_during_a_rollout():
    cluster = Engines(code())
    sell(cluster, 1)
    del cluster.engines["n0"]
    cluster.restart(code(b"edited"), nodes=["n1", "n2"], turns=400)
    assert named_by_status(cluster) == ["n0"]


def test_the_last_node_of_a_rollout_stays_healthy_if_it_loses_the_lead():
    """An edit of a plugin in group 0 comes into force with the first edited leader."""
    cluster = Engines(code(group=0))
    sell(cluster, 1, group=0)
    cluster.restart(code(b"edited", group=0), nodes=["n1", "n2"], turns=400)
    paused = cluster.engines.pop("n0")
    cluster.run(500)
    assert sell(cluster, 1, group=0, turns=50) == Sold(1)
    cluster.engines["n0"] = paused
    cluster.run(300)
    assert paused.hosted.code.edited == ["sales"] and not outdated(cluster)
