"""Members that return with an older copy of their disk, and a second loss during a refill."""

from copy import deepcopy

import pytest

from coterie.protocols.raft import membership, replication
from coterie.protocols.raft.group import Role
from coterie.protocols.raft.messages import (
    Appended,
    AppendEntries,
    Rejected,
    RequestVote,
    TimeoutNow,
    Voted,
)
from coterie.protocols.records import Member

from support.raft_harness import RaftCluster


def started(nodes=3, **options):
    """A cluster led by n1, and a copy of its disks."""
    cluster = RaftCluster(nodes, guarded=True, **options)
    cluster.advance(1.5)
    cluster.nodes[cluster.leaders()[0]].hand_over(0, "n1")
    cluster.advance(0.5)
    assert cluster.leaders() == ["n1"]
    return cluster, deepcopy(cluster.disks)


def commit(cluster, text, leader="n1"):
    cluster.propose(leader, text)
    cluster.settle()
    assert text in cluster.ports[leader].applied_results


def roll_back(cluster, name, disks):
    cluster.disks[name] = disks[name]
    cluster.restart(name)


def isolate(cluster, *names):
    cluster.cut = lambda packet: packet.sender in names or packet.to in names


def voter_history(cluster, name):
    configurations = cluster.group("n1").configurations
    return [m.voter for c in configurations for m in c.configuration.members if m.node == name]


@pytest.mark.parametrize("idle", [True, False])
def test_a_rolled_back_follower_is_refilled_as_a_learner(idle):
    cluster, disks = started()
    term = cluster.group("n1").term
    commit(cluster, "a")
    roll_back(cluster, "n3", disks)
    if not idle:
        commit(cluster, "b")
    cluster.advance(1.5)
    assert voter_history(cluster, "n3") == [True, False, True]
    assert cluster.texts("n3") == cluster.texts("n1") and cluster.group("n1").term == term
    assert cluster.group("n3").guard is None
    assert [event for event, _ in cluster.ports["n1"].warnings] == ["rollback"]


@pytest.mark.parametrize("nodes", [2, 3])
def test_it_is_refilled_as_a_voter_if_the_quorum_needs_it(nodes):
    cluster, disks = started(nodes)
    isolate(cluster, "n3")
    commit(cluster, "a")
    cluster.advance(1.0)
    roll_back(cluster, "n2", disks)
    cluster.advance(1.5)
    commit(cluster, "b")
    assert voter_history(cluster, "n2") == [True]


def test_a_forgotten_acknowledgement_no_longer_counts():
    cluster, disks = started(5)
    isolate(cluster, "n3", "n4", "n5")
    cluster.propose("n1", "a")
    cluster.deliver()
    [ack] = cluster.on_wire(kind=Appended)
    cluster.settle()
    roll_back(cluster, "n2", disks)
    cluster.beat("n1")
    cluster.propose("n1", "b")
    cluster.deliver()
    cluster.deliver(kind=Rejected)
    cluster.hand("n2", "n1", ack.message)
    assert cluster.group("n1").peers["n2"].match == 0


def test_a_delayed_rejection_is_no_rollback():
    cluster, _ = started()
    cluster.propose("n1", "a")
    cluster.drop(to="n3")
    cluster.propose("n1", "b")
    cluster.deliver()
    [rejection] = cluster.on_wire(kind=Rejected)
    cluster.settle()
    cluster.advance(0.5)
    cluster.hand("n3", "n1", rejection.message)
    assert voter_history(cluster, "n3") == [True] and not cluster.ports["n1"].warnings


@pytest.mark.parametrize("seed", range(8))
@pytest.mark.parametrize("victim", ["n1", "n2"])
def test_a_rolled_back_node_and_a_lagging_one_do_not_elect_each_other(victim, seed):
    """All restart, so no leader remembers what the victim (ex-leader or follower) once had."""
    cluster, disks = started(seed=seed)
    isolate(cluster, "n3")
    commit(cluster, "a")
    roll_back(cluster, victim, disks)
    for name in cluster.names:
        cluster.restart(name)
    isolate(cluster)
    cluster.advance(2.0)
    assert [cluster.texts(name) for name in cluster.names] == [["a"]] * 3


def test_a_forgotten_vote_elects_no_second_leader_of_its_term():
    cluster, disks = started()
    isolate(cluster, "n3")
    cluster.nodes["n1"].hand_over(0, "n2")
    cluster.settle()
    commit(cluster, "a", "n2")
    roll_back(cluster, "n1", disks)
    isolate(cluster, "n2")
    cluster.advance(0.9)
    term, log = cluster.group("n2").term, cluster.group("n3").log
    assert cluster.group("n3").term < term
    cluster.hand("n3", "n1", RequestVote(0, term, log.last_index, log.last_term))
    assert [packet.message.granted for packet in cluster.on_wire(kind=Voted)] == [False]


def test_with_proof_of_a_rollback_it_waits_for_the_node_that_has_the_data():
    cluster, disks = started()
    isolate(cluster, "n3")
    commit(cluster, "a")
    roll_back(cluster, "n2", disks)
    cluster.beat("n1")
    cluster.deliver()
    assert cluster.nodes["n2"].status()["groups"][0]["rolled_back"]
    isolate(cluster, "n1")
    cluster.advance(20.0)
    assert not cluster.leaders()
    isolate(cluster)
    cluster.advance(2.0)
    assert cluster.texts("n2") == cluster.texts("n3") == ["a"]


def test_a_restarted_node_takes_no_transfer_before_it_is_caught_up():
    cluster, disks = started()
    commit(cluster, "a")
    roll_back(cluster, "n2", disks)
    cluster.beat("n1")
    cluster.deliver()
    cluster.hand("n1", "n2", TimeoutNow(0, cluster.group("n1").term))
    assert cluster.group("n2").role is Role.FOLLOWER


@pytest.mark.parametrize(("absent", "seconds"), [((), 0.6), (("n1",), 1.8)])
def test_a_restarted_majority_still_elects(absent, seconds):
    cluster, _ = started()
    isolate(cluster, *absent)
    for name in cluster.names:
        cluster.restart(name)
    cluster.advance(seconds)
    assert len(cluster.leaders()) == 1


def test_a_leader_that_ignores_the_rollback_is_replaced(monkeypatch):
    monkeypatch.setattr(replication, "_on_rollback", lambda *_: None)
    cluster, disks = started()
    commit(cluster, "a")
    roll_back(cluster, "n3", disks)
    cluster.advance(4.0)
    assert cluster.texts("n3") == ["a"]


def refilling():
    """n1 leads, n2 votes, and the learner n3 lacks the entry "a"."""
    cluster = RaftCluster(learners=["n3"])
    cluster.turn_off_promotion()
    cluster.elect("n1")
    isolate(cluster, "n3")
    commit(cluster, "a")
    isolate(cluster)
    return cluster


def lose_n1(cluster):
    cluster.crash("n1")
    cluster.advance(1.0)
    membership.appoint_stand_in(cluster.group("n2"), [("n1", 101)])
    cluster.advance(1.0)


def test_a_learner_stands_in_for_a_lost_voter():
    cluster = refilling()
    lose_n1(cluster)
    commit(cluster, "b", "n2")
    assert cluster.texts("n2") == ["a", "b"]


def test_a_learner_that_was_promoted_unseen_does_not_elect_the_survivor():
    cluster = refilling()
    cluster.cut = lambda packet: packet.to == "n2" and isinstance(packet.message, AppendEntries)
    assert membership.replace(cluster.group("n1"), Member("n3", 103, True)) is None
    cluster.advance(0.2)
    commit(cluster, "b")
    isolate(cluster, "n3")
    lose_n1(cluster)
    isolate(cluster)
    cluster.fire("n2")
    cluster.settle()
    assert not cluster.leaders()
    cluster.advance(1.0)
    assert cluster.texts("n2") == ["a", "b"]


@pytest.mark.parametrize("reported", [False, True])
def test_a_stand_in_needs_a_committed_configuration(reported):
    """Otherwise the two lost voters may have committed entries without the survivor."""
    cluster = RaftCluster()
    cluster.elect("n1")
    isolate(cluster, "n1")
    group, hosted = cluster.group("n1"), cluster.nodes["n1"].hosted
    membership.replace(group, Member("n3", 999, False))
    cluster.advance(1.0)
    hosted.removed = lambda: [("n2", 102), ("n3", 103)]
    members = (("n1", 101, True), ("n2", 102, True), ("n3", 999, False))
    hosted.consider_stand_in(0, hosted.configured_at(0) if reported else 1, members)
    assert group.stand_in == (("n2", "n3") if reported else None)
