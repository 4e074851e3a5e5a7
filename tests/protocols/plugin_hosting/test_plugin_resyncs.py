"""The code in force returns with nothing lost, whatever edited code has served meanwhile."""

from itertools import permutations

import pytest

from coterie.nodes.admin.diagnosis import Diagnosis
from coterie.nodes.admin.diagnosis.processes import plugin_differences
from coterie.nodes.admin.report import decode_all
from coterie.nodes.server.turn import DISK_IS_SLOW
from coterie.protocols.errors import Code
from coterie.protocols.placement.messages import RemoveMember
from coterie.protocols.plugin_hosting.faults import Diverged
from coterie.protocols.raft.consensus import transfer
from coterie.protocols.records import EntryRecord

from support.plugin_engines import NODES, Engines
from support.sales_plugin import Sold, capped, code, raising, sell, stopped

pytestmark = pytest.mark.slow

OLD, NEW = code(), code(b"new", apply=capped)
SEVEN = tuple(f"n{number}" for number in range(7))


def resyncs(cluster, group):
    """How many the leader has appended."""
    entries = [
        one.entry
        for one in cluster.records[cluster.leader(group)]
        if type(one) is EntryRecord and one.group == group
    ]
    return sum(b"/refill" in entry.payload for entry in entries)


def holders(cluster, group):
    return [node for node, engine in cluster.engines.items() if group in engine.replicas]


def resyncing(cluster):
    return [n for n, one in cluster.engines.items() if one.status()["raft"]["resyncing_plugins"]]


def split_history(old_others=(), new_others=()):
    """The old code has sold 8 in one partition, and the edit 5 of 8 in another."""
    cluster = Engines(OLD, *old_others, nodes=SEVEN, partitions=7)
    cluster.run(500)
    groups = {group: set(holders(cluster, group)) for group in range(1, 8)}
    old, new = next((a, b) for a in groups for b in groups if not groups[a] & groups[b])
    assert sell(cluster, 8, old) == Sold(0)
    cluster.restart(NEW, *new_others)
    assert sell(cluster, 8, new) == Sold(0) and stopped(cluster) == holders(cluster, old)
    return cluster, old, new


def assert_whole(cluster, totals):
    assert not stopped(cluster) and not resyncing(cluster)
    assert {group: sell(cluster, 0, group).before for group in totals} == totals
    cluster.assert_equal()


def test_the_old_code_returns_after_an_edit_has_served_another_partition():
    cluster, old, new = split_history()
    for node in SEVEN:
        cluster.restart(OLD, nodes=[node], turns=150)
    assert sum("previous code back" in text for _, text in cluster.warnings) == 3
    assert_whole(cluster, {old: 8, new: 5})
    cluster.restart(OLD)
    assert_whole(cluster, {old: 8, new: 5})


def test_one_node_with_the_edit_heals_replicas_that_returned_at_once():
    cluster, old, new = split_history()
    cluster.restart(OLD)
    term = cluster.engines[leader := cluster.leader(new)].log.groups[new].term
    assert "'sales'" in sell(cluster, 0, new, turns=200).text
    assert cluster.engines[leader].log.groups[new].term == term
    assert resyncing(cluster) == holders(cluster, new) and sell(cluster, 0, old) == Sold(8)
    follower = next(node for node in holders(cluster, new) if node != leader)
    cluster.restart(NEW, nodes=[follower], turns=600)
    cluster.restart(OLD, nodes=[follower])
    assert_whole(cluster, {old: 8, new: 5})


def test_an_edit_gives_way_to_a_resync_under_load():
    cluster, _, new = split_history()
    node = next(node for node in holders(cluster, new) if node != cluster.leader(new))
    cluster.restart(OLD, nodes=[node], turns=0)
    for _ in range(100):
        sell(cluster, 6, new, turns=1)
    assert not resyncing(cluster) and resyncs(cluster, new) == 1


def late_refusal(group=1, **methods):
    """Two nodes have accepted an edit, because their snapshots cover the entry that it changes."""
    cluster = Engines(code(group=group))
    sell(cluster, 8, group, turns=50)
    for node in NODES[:2]:
        raft = cluster.engines[node].log
        raft.snapshots.schedule(raft.groups[group])
    cluster.run(20)
    del cluster.engines["n2"]
    cluster.restart(code(b"new", group, apply=capped), nodes=NODES[:2])
    assert sell(cluster, 8, group) == Sold(8)
    cluster.restart(code(b"new", group, apply=capped, **methods), nodes=["n2"], turns=0)
    return cluster


def hand_over(cluster, node, group=1):
    transfer.start(cluster.engines[cluster.leader(group)].log.groups[group], node)
    run_until(cluster, lambda: cluster.engines[node].log.leader(group)[0] == node)


def run_until(cluster, condition):
    for _ in range(300):
        if condition():
            return
        cluster.run(1)
    raise AssertionError("the condition never held")


def test_the_last_node_gets_what_it_cannot_replay_of_a_control_plugin():
    cluster = late_refusal(0)
    cluster.run(200)
    assert_whole(cluster, {0: 13})
    assert resyncs(cluster, 0) == 1 and not cluster.engines["n2"].log.snapshots.installed


@pytest.mark.parametrize("order", list(permutations(NODES)))
def test_the_old_code_returns_after_the_last_node_has_refused_and_leads(order):
    cluster = late_refusal()
    cluster.run(200)
    assert stopped(cluster) == ["n2"]
    hand_over(cluster, "n2")
    for node in order:
        cluster.restart(OLD, nodes=[node])
        assert not resyncing(cluster)
    assert_whole(cluster, {1: 13})


def test_replicas_that_have_no_state_to_give_keep_their_leader():
    cluster = late_refusal()
    cluster.restart(code(b"worse", apply=raising), nodes=["n1"])
    cluster.restart(OLD, nodes=["n0"])
    term = (group := cluster.engines["n0"].log.groups[1]).term
    cluster.run(200)
    assert resyncing(cluster) == ["n0"] and group.term == term
    assert group.log.last_index == cluster.engines[cluster.leader(1)].log.groups[1].log.last_index


@pytest.mark.parametrize("size", [3, 7])
@pytest.mark.parametrize("is_removed", [False, True])
def test_a_rollout_serves_while_it_waits_for_a_dead_member(size, is_removed):
    cluster, edit = Engines(OLD, nodes=SEVEN[:size], partitions=7), code(b"new")
    del cluster.engines["n0"]
    cluster.restart(edit, nodes=SEVEN[1:size], turns=500)
    assert [sell(cluster, 1, group) for group in range(1, 8)] == [Sold(0)] * 7
    assert all(engine.hosted.code.edited for engine in cluster.engines.values())
    if is_removed:
        cluster.call("placement", 0, RemoveMember("n0"), turns=1500)
    else:
        cluster.wipe("n0")
        cluster.restart(edit, nodes=["n0"], turns=1500)
    assert not any(engine.hosted.code.edited for engine in cluster.engines.values())
    assert_whole(cluster, dict.fromkeys(range(1, 8), 1))


def test_a_state_that_cannot_be_restored_is_copied_only_once():
    cluster = late_refusal(0, restore=raising)
    cluster.run(200)
    assert stopped(cluster) == ["n2"] and resyncs(cluster, 0) == 1


LARGE = {"padding": 5 << 20}


@pytest.mark.parametrize("event", ["nothing", "leader dies", "transfer", "receiver restarts"])
def test_a_large_resync_takes_many_entries_and_starts_again_if_it_must(event):
    cluster = Engines(code(**LARGE))
    sell(cluster, 8)
    leader = cluster.leader(1)
    odd, other = (node for node in NODES if node != leader)
    cluster.guest(odd).stop("a comparison", Diverged(), 1)
    cluster.engines[odd].log.groups[1].touch()
    run_until(cluster, lambda: resyncs(cluster, 1) == 3)
    if event == "leader dies":
        del cluster.engines[leader]
    elif event == "transfer":
        hand_over(cluster, other)
    elif event == "receiver restarts":
        cluster.restart(code(**LARGE), nodes=[odd], turns=0)
    cluster.run(300)
    assert_whole(cluster, {1: 8})


def test_a_resync_outlasts_stalls_of_its_leader():
    cluster = Engines(code(**LARGE))
    odd = next(node for node in NODES if node != cluster.leader(1))
    cluster.guest(odd).stop("a comparison", Diverged(), 1)
    cluster.engines[odd].log.groups[1].touch()
    for _ in range(40):
        cluster.run(12)
        cluster.now += 0.12
    assert cluster.machine(odd) is not None and resyncs(cluster, 1) < 15


def test_two_followers_share_a_resync():
    cluster = late_refusal()
    peers = cluster.engines[cluster.leader(1)].log.groups[1].peers
    cluster.restart(OLD, nodes=list(peers))
    assert_whole(cluster, {1: 13})
    assert resyncs(cluster, 1) <= 2


def test_a_leader_that_needs_a_resync_holds_member_wait_and_hands_over():
    cluster = late_refusal()
    leader = cluster.engines[cluster.leader(1)]
    leader.hosted.refusing = lambda: DISK_IS_SLOW
    cluster.restart(OLD, nodes=["n2"], turns=50)
    reports = decode_all({node: one.status() for node, one in cluster.engines.items()})
    problems = list(plugin_differences(reports, NODES))
    assert [problem.code for problem in Diagnosis(problems).pending] == ["plugin_resync"]
    hand_over(cluster, "n2")
    assert resyncing(cluster) == ["n2"] and not resyncs(cluster, 1)
    leader.hosted.refusing = lambda: None
    cluster.run(300)
    assert_whole(cluster, {1: 13})


def test_a_stopped_leader_does_not_hand_over_to_a_dead_peer():
    cluster = late_refusal()
    cluster.run(200)
    hand_over(cluster, "n2")
    cluster.run(50)
    del cluster.engines["n0"]
    cluster.run(200)
    cluster.restart(OLD, nodes=["n1"], turns=100)
    assert cluster.leader(1) == "n2"
    assert cluster.engines["n2"].log.groups[1].transfer.last_target is None


def test_a_node_offers_no_edit_before_it_has_replayed_its_partitions():
    cluster = Engines(OLD)
    cluster.cut = (1,)
    cluster.restart(NEW)
    assert not any("code" in name for name, _ in cluster.engines["n0"].log._offered())


def test_a_harmless_edit_serves_throughout_and_comes_into_force_last():
    cluster = Engines(OLD, nodes=SEVEN, partitions=3)
    for sold, node in enumerate(SEVEN):
        control = cluster.engines["n0"].log.groups[0]
        cluster.engines["n0"].log.snapshots.schedule(control)
        cluster.run(20)
        assert control.snapshot.term == control.term
        assert control.replica.hosting.logged_code == {"sales": b"old"}
        cluster.restart(code(b"new"), nodes=[node], turns=500)
        assert [sell(cluster, 1, group) for group in (1, 2, 3)] == [Sold(sold)] * 3
    assert all(engine.hosted.code.should_lead() for engine in cluster.engines.values())


@pytest.mark.parametrize("group", [0, 1])
def test_the_old_code_returns_with_that_of_a_plugin_whose_edit_came_into_force(group):
    before, after = code(b"old", group), code(b"new", group)
    before.name = after.name = "other"
    cluster, old, new = split_history([before], [after])
    total = 5
    for node in SEVEN:
        cluster.restart(OLD, before, nodes=[node])
        if node in holders(cluster, new):
            assert sell(cluster, 8, new) == Sold(total)
            total += 8
    cluster.run(200)
    assert_whole(cluster, {old: 8, new: total})
    assert not any(engine.hosted.code.edited for engine in cluster.engines.values())


def last_old_leader():
    """Both of its followers have the edit, and it has just applied a sale of 8."""
    cluster = Engines(OLD)
    cluster.restart(NEW, nodes=NODES[:2], turns=500)
    assert cluster.leader(1) == "n2"
    sell(cluster, 8, turns=0)
    for _ in range(10):
        cluster.run(0 if cluster.machine("n2").total else 1)
    return cluster


def test_a_result_outlives_the_last_leader_with_the_old_code():
    cluster = last_old_leader()
    for _ in range(10):
        cluster.run(0 if cluster.results else 1)
    assert cluster.results == {1: Sold(0)}
    del cluster.engines["n2"]
    for inbox in cluster.inboxes.values():
        for unsent in [event for event in inbox if event[1] == "n2"]:
            inbox.remove(unsent)
    cluster.run(300)
    assert stopped(cluster) == ["n0", "n1"]
    cluster.restart(OLD)
    assert_whole(cluster, {1: 8})


def test_a_deposed_leader_has_the_client_repeat_an_unconfirmed_operation():
    cluster = last_old_leader()
    del cluster.engines["n0"], cluster.engines["n1"]
    cluster.run(300)
    assert cluster.results[1].code is Code.LEADER_LOST
