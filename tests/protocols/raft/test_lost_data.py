"""Members that return with an older copy of their disk."""

from copy import deepcopy

import pytest

from coterie.protocols.raft.consensus.messages import (
    AppendAccepted,
    AppendRejected,
    Heartbeat,
    RequestPreVote,
    RequestVote,
    TimeoutNow,
    VoteResponse,
)
from coterie.protocols.raft.consensus.state.group import Role
from coterie.protocols.raft.consensus.state.vote_guard import VoteGuard
from coterie.protocols.raft.settings import Settings

from support.raft_harness import RaftCluster


def started(nodes=3, **options):
    """A cluster led by n1, and a copy of its disks."""
    cluster = RaftCluster(nodes, guarded=True, **options)
    cluster.advance(1.5)
    cluster.nodes[cluster.leaders()[0]].transfer_leadership(0, "n1")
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
    [ack] = cluster.on_wire(kind=AppendAccepted)
    cluster.settle()
    roll_back(cluster, "n2", disks)
    cluster.beat("n1")
    cluster.propose("n1", "b")
    cluster.deliver()
    cluster.deliver(kind=AppendRejected)
    cluster.hand("n2", "n1", ack.message)
    assert cluster.group("n1").peers["n2"].match == 0


def test_a_delayed_rejection_is_no_rollback():
    cluster, _ = started()
    cluster.propose("n1", "a")
    cluster.drop(to="n3")
    cluster.propose("n1", "b")
    cluster.deliver()
    [rejection] = cluster.on_wire(kind=AppendRejected)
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
    cluster.nodes["n1"].transfer_leadership(0, "n2")
    cluster.settle()
    commit(cluster, "a", "n2")
    roll_back(cluster, "n1", disks)
    isolate(cluster, "n2")
    cluster.advance(0.9)
    term, log = cluster.group("n2").term, cluster.group("n3").log
    assert cluster.group("n3").term < term
    cluster.hand("n3", "n1", RequestVote(0, term, log.last_index, log.last_term))
    assert [packet.message.granted for packet in cluster.on_wire(kind=VoteResponse)] == [False]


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


def forgotten_write(seed=0):
    """n1 and n2 commit "a" without n3. Then n1 restarts from an older copy, and n2 restarts."""
    cluster, disks = started(seed=seed)
    isolate(cluster, "n3")
    commit(cluster, "a")
    roll_back(cluster, "n1", disks)
    cluster.restart("n2")
    return cluster


def keep_n2_from_winning(cluster):
    """As with a slow disk, its vote requests never leave."""
    cluster.cut = lambda packet: packet.sender == "n2" and type(packet.message) is RequestVote


@pytest.mark.parametrize("seed", range(4))
def test_a_reachable_holder_is_awaited_however_long_it_cannot_win(seed):
    cluster = forgotten_write(seed)
    keep_n2_from_winning(cluster)
    cluster.advance(3 * cluster.settings.longer_log_wait_s)
    assert not cluster.leaders()
    assert cluster.nodes["n1"].status()["groups"][0]["longer_logs"] == ["n2"]
    isolate(cluster)
    cluster.advance(6.0)
    assert [cluster.texts(name) for name in cluster.names] == [["a"]] * 3


def test_a_holder_that_has_backed_off_shows_its_log_when_asked():
    cluster = forgotten_write()
    holder = cluster.group("n2")
    holder._elections = 5
    holder.reset_election_timer()
    assert holder.timeout_s > 2 * cluster.settings.restart_grace_s
    isolate(cluster)
    cluster.advance(6.0)
    assert [cluster.texts(name) for name in cluster.names] == [["a"]] * 3


@pytest.mark.parametrize("seed", range(4))
def test_a_majority_elects_once_the_holder_of_a_longer_log_has_long_been_silent(seed):
    cluster, _ = started(seed=seed)
    isolate(cluster, "n1")
    cluster.propose("n1", "never committed")
    cluster.settle()
    for name in cluster.names:
        cluster.restart(name)
    cluster.cut = lambda packet: packet.to == "n1"
    cluster.advance(0.5)
    cluster.crash("n1")
    cluster.advance(cluster.settings.longer_log_wait_s - 1.0)
    assert not cluster.leaders()
    cluster.advance(2.5)
    assert len(cluster.leaders()) == 1


def supports(cluster, candidate, last_index):
    """Whether n2 grants a pre-vote. Nothing else reaches it."""
    packets, term = [], cluster.group("n2").term
    cluster.cut = lambda packet: packets.append(packet) or True
    cluster.advance(cluster.settings.election_timeout_max_s)
    cluster.hand(candidate, "n2", RequestPreVote(0, term + 1, last_index, term))
    cluster.settle()
    return any(getattr(packet.message, "granted", False) for packet in packets)


def test_a_node_with_a_full_disk_remembers_a_longer_log():
    cluster, disks = started()
    roll_back(cluster, "n2", disks)
    cluster.set_full("n2")
    assert not supports(cluster, "n1", 90)
    cluster.set_full("n2", False)
    assert not any(supports(cluster, "n3", 80) for _ in range(10))
    assert supports(cluster, "n1", 90)


def test_the_grace_begins_again_when_a_full_disk_has_room():
    cluster, disks = started()
    roll_back(cluster, "n2", disks)
    cluster.set_full("n2")
    assert not supports(cluster, "n1", 80)
    cluster.set_full("n2", False)
    assert not supports(cluster, "n3", 80)
    assert any(supports(cluster, "n3", 80) for _ in range(10))


def guard_after_the_grace(*events):
    guard = VoteGuard(Settings())
    guard.tick(0.0, 0.3)
    for event in events:
        event(guard)
    assert not guard.permits((1, 5), ["n2", "n3"])
    guard.tick(1.0, 1.0)
    return guard


@pytest.mark.parametrize("then", [VoteGuard.on_leader, lambda g: g.on_candidate("n2", (1, 2))])
def test_a_delayed_message_does_not_hide_a_longer_log(then):
    guard = guard_after_the_grace(lambda guard: guard.on_candidate("n2", (1, 9)), then)
    assert not guard.permits((1, 5), ["n2", "n3"]) and guard.permits((1, 9), ["n2", "n3"])


@pytest.mark.parametrize(("log_seen", "heartbeats"), [(False, 3), (True, 10)])
def test_heartbeats_from_before_the_rollback_do_not_lift_the_guard(log_seen, heartbeats):
    cluster = forgotten_write()
    isolate(cluster, "n1")
    group, log = cluster.group("n1"), cluster.group("n2").log
    if log_seen:
        request = RequestPreVote(0, group.term + 1, log.last_index, log.last_term)
        cluster.hand("n2", "n1", request)
    for number in range(heartbeats):
        cluster.hand("n2", "n1", Heartbeat(0, group.term, group.log.last_index, 0, number))
        cluster.advance(0.05)
    assert group.leader == "n2" and group.guard is not None


def test_a_vote_request_shows_a_log_too():
    cluster = forgotten_write()
    log = cluster.group("n2").log
    cluster.hand("n2", "n1", RequestVote(0, log.last_term + 1, log.last_index, log.last_term))
    assert cluster.nodes["n1"].status()["groups"][0]["longer_logs"] == ["n2"]


def test_a_pause_does_not_use_up_the_grace():
    guard = VoteGuard(Settings())
    for now in (0.0, 3600.0):
        guard.tick(now, 0.3)
        assert not guard.permits((1, 5), ["n2", "n3"])


@pytest.mark.parametrize("nodes", [4, 5])
def test_two_rolled_back_nodes_wait_for_a_holder_that_campaigns_last(nodes):
    cluster, disks = started(nodes)
    isolate(cluster, "n4", "n5")
    commit(cluster, "a")
    for name in ("n1", "n2"):
        roll_back(cluster, name, disks)
    for name in cluster.names:
        cluster.restart(name)
    isolate(cluster, "n3")
    cluster.advance(cluster.settings.restart_grace_s - 0.1)
    isolate(cluster)
    cluster.advance(2.0)
    assert [cluster.texts(name) for name in cluster.names] == [["a"]] * nodes


def test_with_proof_of_a_rollback_it_gives_up_on_one_voter_of_five_but_not_on_two():
    guard, others = VoteGuard(Settings()), ["n2", "n3", "n4", "n5"]
    guard.rolled_back = True
    guard.tick(0.0, 0.3)
    for node in ("n2", "n3"):
        guard.on_candidate(node, (1, 5))
    assert not guard.permits((1, 5), others)
    guard.tick(1.0, 1.0)
    assert not guard.permits((1, 5), others)
    guard.on_candidate("n4", (1, 5))
    assert guard.permits((1, 5), others)
