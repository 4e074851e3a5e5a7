"""A silent peer gets grace while its connection is open, whether its groups hibernate or not."""

from __future__ import annotations

import pytest

from coterie.nodes.access.freshness import STALE_S, Freshness
from coterie.protocols.raft.consensus.messages import (
    AppendEntries,
    RequestPreVote,
    RequestVote,
    VoteResponse,
)
from coterie.protocols.raft.consensus.state.detector import FailureDetector, no_connection
from coterie.protocols.raft.consensus.state.group import Role
from coterie.protocols.raft.settings import PEER_GRACE_S, Settings

from support.raft_harness import RaftCluster

TIMEOUT_S = Settings().election_timeout_max_s + 0.001
BEAT_S = Settings().heartbeat_s


class ConnectedCluster(RaftCluster):
    """n1 leads. Connections to a node are open from its start until it crashes."""

    def __init__(self, nodes=3, **options):
        self.opened_at = {}
        super().__init__(nodes, **options)
        self.advance(1.5)
        (leader,) = self.leaders()
        self.nodes[leader].transfer_leadership(0, "n1")
        self.flush(leader)
        self.advance(1.5)
        assert self.leaders() == ["n1"]
        self.term = self.group("n1").term

    def boot(self, name):
        raft = super().boot(name)
        raft.detector.connection_age_s = self.age_s
        self.opened_at[name] = self.time
        return raft

    def crash(self, name):
        super().crash(name)
        del self.opened_at[name]

    def age_s(self, name):
        return self.time - self.opened_at[name] if name in self.opened_at else None

    def pause(self, names, seconds):
        """The nodes wake in this order, and run their timers before they receive anything."""
        paused = {name: self.nodes.pop(name) for name in names}
        self.advance(seconds)
        self.nodes.update(paused)
        for name in names:
            self.nodes[name].on_deadline()
            self.flush(name)
            self.settle()

    def isolate(self, name):
        self.cut = lambda packet: name in (packet.sender, packet.to)

    def is_undisturbed(self):
        groups = map(self.group, self.nodes)
        return all((group.leader, group.term) == ("n1", self.term) for group in groups)

    def has_successor(self):
        return self.leaders() in (["n2"], ["n3"])


@pytest.fixture(params=[False, True], ids=["awake", "hibernating"])
def cluster(request):
    made = ConnectedCluster(versioned=request.param)
    assert made.group("n2").hibernating == request.param
    return made


@pytest.mark.parametrize("names", ["n1", "n2", "n2 n3", "n2 n1"])
def test_pauses_of_a_second_change_no_leader(cluster, names):
    for _ in range(3):
        cluster.pause(names.split(), 1.0)
        assert cluster.is_undisturbed()
        cluster.advance(0.2)
    cluster.propose("n1", "a")
    cluster.advance(0.2)
    assert cluster.texts("n2") == ["a"]


def test_a_nodes_own_pause_does_not_use_up_the_grace(cluster):
    leader = cluster.nodes.pop("n1")
    cluster.pause(["n2", "n3"], 60.0)
    cluster.advance(0.7)
    cluster.nodes["n1"] = leader
    cluster.advance(1.0)
    assert cluster.is_undisturbed()
    cluster.isolate("n1")  # nor does it lengthen the next one
    cluster.advance(PEER_GRACE_S + TIMEOUT_S)
    assert cluster.has_successor()


def test_a_cut_off_leader_is_replaced_and_steps_down_after_the_grace(cluster):
    cluster.isolate("n1")
    cluster.advance(1.0)
    assert cluster.is_undisturbed()
    cluster.advance(PEER_GRACE_S - 1.0 + TIMEOUT_S)
    assert cluster.has_successor()


def test_without_grace_the_election_timeout_decides():
    cluster = ConnectedCluster(settings=Settings(peer_grace_s=0))
    cluster.isolate("n1")
    cluster.advance(TIMEOUT_S + BEAT_S)
    assert cluster.has_successor()


@pytest.mark.parametrize("silent_s", [0.0, 0.5])
def test_a_closed_connection_ends_the_leaders_grace(cluster, silent_s):
    cluster.isolate("n1")
    cluster.advance(silent_s)
    cluster.crash("n1")
    cluster.advance(TIMEOUT_S)
    assert cluster.has_successor()


def test_closed_connections_end_the_followers_grace(cluster):
    cluster.crash("n2")
    cluster.crash("n3")
    cluster.advance(TIMEOUT_S + BEAT_S)
    assert cluster.leaders() == []


def test_a_restarted_leader_gets_no_grace(cluster):
    cluster.isolate("n1")
    cluster.advance(0.01)
    cluster.restart("n1")
    cluster.advance(TIMEOUT_S)
    assert cluster.has_successor()


def test_a_leader_that_hears_nobody_is_replaced_after_one_grace(cluster):
    cluster.cut = lambda packet: packet.to == "n1"
    cluster.advance(1.8)
    assert cluster.has_successor()


def test_a_delayed_pre_vote_request_of_the_leader_does_not_end_its_grace(cluster):
    cluster.hand("n1", "n2", RequestPreVote(0, cluster.term, 1, 1))
    assert cluster.is_undisturbed()


def test_a_follower_without_grace_cannot_depose_a_slow_leader(cluster):
    cluster.nodes["n3"].turn.detector = FailureDetector(Settings(peer_grace_s=0), no_connection)
    cluster.isolate("n1")
    cluster.advance(0.9)
    assert cluster.group("n3").role is Role.PRE_CANDIDATE
    cluster.hand("n3", "n2", RequestVote(0, cluster.term + 1, 99, cluster.term))
    cluster.cut = lambda packet: False
    cluster.advance(0.2)
    assert cluster.is_undisturbed()


def test_a_slow_follower_is_not_sent_its_entries_again(cluster):
    sent = []
    cluster.cut = lambda packet: packet.to == "n3" and not sent.append(packet.message)
    cluster.propose("n1", "a")
    cluster.advance(1.0)
    assert sum(type(message) is AppendEntries and bool(message.entries) for message in sent) == 1


def test_slow_followers_wake_no_group_of_their_leader():
    cluster = ConnectedCluster(versioned=True)
    round_number = cluster.group("n1").reads.round
    cluster.pause(["n2", "n3"], 1.0)
    assert cluster.group("n1").reads.round == round_number


def test_a_follower_in_grace_shows_its_log_to_a_rolled_back_voter():
    cluster = ConnectedCluster(5, guarded=True, settings=Settings(peer_grace_s=5.0))
    cluster.crash("n4")
    cluster.crash("n5")
    older = cluster.disks["n3"].synced
    cluster.propose("n1", "committed")
    cluster.advance(0.1)
    assert cluster.texts("n1") == ["committed"]
    cluster.isolate("n1")
    cluster.disks["n3"].synced = older
    for name in ("n3", "n4", "n5"):
        cluster.restart(name)
    cluster.advance(7.0)
    assert cluster.leaders() == ["n2"]
    assert cluster.texts("n3") == ["committed"]


def test_the_grace_does_not_extend_a_cut_off_leaders_trust_in_its_users(cluster):
    freshness = Freshness("n1")
    cut_at = cluster.time
    cluster.isolate("n1")
    for _ in range(20):
        freshness.update(cluster.group("n1"), cluster.time)
        cluster.advance(BEAT_S)
    assert cut_at + STALE_S <= freshness.until <= cut_at + TIMEOUT_S + BEAT_S + STALE_S


@pytest.mark.slow
@pytest.mark.parametrize("versioned", [False, True])
@pytest.mark.parametrize("grace_s", [0.0, PEER_GRACE_S, 5.0])
@pytest.mark.parametrize("writes", [False, True])
def test_the_grace_does_not_extend_a_minoritys_trust_in_its_users(versioned, grace_s, writes):
    cluster = ConnectedCluster(5, versioned=versioned, settings=Settings(peer_grace_s=grace_s))
    freshness = Freshness("n2")
    cut_at = cluster.time
    minority = ("n1", "n2")
    cluster.cut = lambda packet: (packet.sender in minority) != (packet.to in minority)
    while cluster.time < cut_at + grace_s + 1.0:
        if writes and "n1" in cluster.leaders():
            cluster.propose("n1", str(cluster.time))
        cluster.advance(0.02)
        freshness.update(cluster.group("n2"), cluster.time)
        assert cut_at < freshness.until <= cut_at + TIMEOUT_S + BEAT_S + STALE_S


@pytest.mark.parametrize("versioned", [False, True])
def test_a_follower_serves_its_users_while_the_majority_pauses(versioned):
    cluster = ConnectedCluster(5, versioned=versioned)
    freshness = Freshness("n2")
    paused = {name: cluster.nodes.pop(name) for name in ("n3", "n4", "n5")}
    for beat in range(60):
        if beat == 20:
            cluster.nodes.update(paused)
            cluster.pause(list(paused), 0.0)
        freshness.update(cluster.group("n2"), cluster.time)
        cluster.advance(BEAT_S)
        assert cluster.time < freshness.until
    assert cluster.is_undisturbed()
    assert cluster.group("n2").hibernating == versioned


def test_an_unheard_follower_gets_no_empty_appends():
    cluster = ConnectedCluster(settings=Settings(peer_grace_s=3.0))
    cut_at = cluster.time
    cluster.cut = lambda packet: packet.sender == "n2"
    cluster.advance(4.0)
    assert cluster.group("n2").following.last_append_at <= cut_at + TIMEOUT_S


def begin_transfer(cluster):
    assert cluster.nodes["n1"].transfer_leadership(0, "n2")
    cluster.flush("n1")


def test_a_transfer_waits_for_a_target_that_pauses(cluster):
    begin_transfer(cluster)
    cluster.pause(["n2"], 1.0)
    cluster.advance(3 * BEAT_S)
    assert cluster.leaders() == ["n2"] and cluster.group("n2").term == cluster.term + 1


@pytest.mark.parametrize(
    ("fault", "limit_s"),
    [
        (lambda cluster: cluster.crash("n2"), TIMEOUT_S),
        (lambda cluster: cluster.nodes["n2"].decline_transfers(), TIMEOUT_S),
        (lambda cluster: cluster.isolate("n2"), PEER_GRACE_S),
    ],
    ids=["dead", "declining", "hung"],
)
def test_a_transfer_that_cannot_succeed_is_given_up(cluster, fault, limit_s):
    fault(cluster)
    begin_transfer(cluster)
    cluster.advance(limit_s - 2 * BEAT_S)
    assert cluster.group("n1").transfer.target == "n2"
    cluster.advance(4 * BEAT_S)
    assert cluster.group("n1").transfer.target is None and cluster.leaders() == ["n1"]


def test_a_refusal_is_noticed_while_read_rounds_are_in_flight(cluster):
    cluster.nodes["n2"].decline_transfers()
    begin_transfer(cluster)
    for number in range(cluster.settings.silence_beats + 2):
        cluster.read("n1", number)
        cluster.beat("n1")
        cluster.settle()
    assert cluster.group("n1").transfer.target is None


def test_another_request_neither_prolongs_nor_redirects_a_transfer(cluster):
    cluster.isolate("n2")
    begin_transfer(cluster)
    cluster.advance(PEER_GRACE_S / 2)
    begin_transfer(cluster)
    assert not cluster.nodes["n1"].transfer_leadership(0, "n3")
    cluster.advance(PEER_GRACE_S / 2 + 2 * BEAT_S)
    assert cluster.group("n1").transfer.target is None and cluster.leaders() == ["n1"]


@pytest.mark.parametrize(("pause_s", "leader"), [(1.0, "n2"), (1.3, "n1")])
def test_log_time_stops_while_a_transfer_is_overdue(cluster, pause_s, leader):
    """Sessions and message leases cannot be renewed meanwhile."""
    began_us = cluster.nodes["n1"].log_time_us(0)
    begin_transfer(cluster)
    cluster.pause(["n2"], pause_s)
    cluster.advance(2 * BEAT_S)
    assert cluster.leaders() == [leader]
    assert cluster.nodes[leader].log_time_us(0) - began_us < 2 * TIMEOUT_S * 1e6


def begin_slow_transfer(cluster):
    """n2 campaigns and gets both votes, but neither arrives."""
    cluster.nodes["n1"].transfer_leadership(0, "n2")
    cluster.flush("n1")
    while not cluster.on_wire(kind=VoteResponse):
        assert cluster.deliver()
    cluster.drop(kind=VoteResponse)


def test_a_slow_election_in_a_transfer_is_not_started_again(cluster):
    begin_slow_transfer(cluster)
    cluster.advance(1.0)
    assert {cluster.group(name).term for name in cluster.nodes} == {cluster.term + 1}
    cluster.hand("n1", "n2", VoteResponse(0, cluster.term + 1, True, cluster.incarnations["n1"]))
    assert cluster.leaders() == ["n2"]


def test_a_transfer_whose_votes_are_lost_ends_after_the_grace(cluster):
    begin_slow_transfer(cluster)
    cluster.advance(PEER_GRACE_S + TIMEOUT_S)
    assert len(cluster.leaders()) == 1


def test_a_transfer_to_a_node_that_dies_gets_no_grace(cluster):
    begin_slow_transfer(cluster)
    cluster.crash("n2")
    cluster.advance(TIMEOUT_S)
    assert len(cluster.leaders()) == 1
