"""A node that is unfit stores nothing, and is to the others a follower that does not respond."""

import pytest

from coterie.protocols.bodies.messages import DiskReport
from coterie.protocols.raft.consensus.messages import (
    AppendEntries,
    InstallSnapshot,
    RequestVote,
    TimeoutNow,
)
from coterie.protocols.raft.consensus.state.group import Role
from coterie.protocols.raft.messages import Introduce, Introduced, NodeHeartbeatResponse
from coterie.protocols.raft.settings import Settings

from support.raft_harness import RaftCluster

AWAKE, HIBERNATING = False, True
BOTH = pytest.mark.parametrize("version", [AWAKE, HIBERNATING], ids=["awake", "hibernating"])
BEAT_S = Settings().heartbeat_s


class Cluster(RaftCluster):
    """n1 leads both groups, and all connections are open."""

    def __init__(self, nodes=3, version=AWAKE, **options):
        super().__init__(nodes, groups=2, versioned=version, **options)
        for group in (0, 1):
            self.set_deadline("n1", self.time, group)
        self.advance(1.5)
        for group in (0, 1):  # with vote guards, another node may have won
            self.nodes[self.leaders(group)[0]].transfer_leadership(group, "n1")
        self.advance(3.0)
        assert self.leaders(0) == self.leaders(1) == ["n1"]
        assert self.group("n1", 1).hibernating == (version == HIBERNATING)

    def boot(self, name):
        raft = super().boot(name)
        raft.detector.connection_age_s = lambda node: 100.0 if node in self.nodes else None
        return raft

    def leader_terms(self, group):
        return [(name, self.group(name, group).term) for name in self.leaders(group)]

    def record_packets(self):
        packets = []
        self.cut = packets.append
        return packets

    def write(self, text, leader="n1"):
        """Return whether the note was committed."""
        token = self.propose(leader, text, token=object(), group=1)
        self.advance(2 * BEAT_S)
        return token in self.ports[leader].applied_results


# --- as a follower ---


@BOTH
def test_an_unfit_follower_stores_nothing_and_sends_no_response(version):
    cluster = Cluster(version=version)
    term = cluster.group("n1", 1).term
    cluster.set_full("n2")
    writes, packets = cluster.ports["n2"].writes, cluster.record_packets()
    cluster.advance(0.5)
    assert all(cluster.write("a") for _ in range(50))
    assert cluster.ports["n2"].writes == writes
    sent = {type(packet.message) for packet in packets if packet.sender == "n2"}
    assert sent <= {Introduce, Introduced, DiskReport}
    assert cluster.leader_terms(1) == [("n1", term)]


def test_an_unfit_follower_ignores_node_heartbeats():
    """A response would keep its leader from counting it as dead."""
    cluster = Cluster(version=HIBERNATING)
    cluster.set_full("n2")
    packets = cluster.record_packets()
    cluster.advance(3.0)
    assert {one.sender for one in packets if type(one.message) is NodeHeartbeatResponse} == {"n3"}


@pytest.mark.parametrize("needs_snapshot", [False, True])
def test_the_leader_stops_sending_data_to_an_unfit_follower(needs_snapshot):
    cluster = Cluster(settings=Settings(tail_bytes=0))
    cluster.set_full("n2")
    cluster.write("missed")
    if needs_snapshot:
        cluster.compact("n1", 1)
    cluster.advance(2.0)
    packets = cluster.record_packets()
    assert all(cluster.write("x" * 1000) for _ in range(50))
    sent = [packet.message for packet in packets if (packet.sender, packet.to) == ("n1", "n2")]
    assert not [one for one in sent if type(one) in (AppendEntries, InstallSnapshot)]
    assert len(sent) <= 3 * 100, "two groups' heartbeats, and a few introductions"


@BOTH
@pytest.mark.parametrize("unfit_s", [0.0, 0.5, 10.0])
@pytest.mark.parametrize("needs_snapshot", [False, True])
def test_it_catches_up_once_it_is_fit_and_disturbs_no_leader(version, unfit_s, needs_snapshot):
    cluster = Cluster(version=version, settings=Settings(tail_bytes=0))
    term = cluster.group("n1", 1).term
    cluster.set_full("n2")
    assert cluster.write("missed")
    if needs_snapshot:
        cluster.compact("n1", 1)
    cluster.advance(unfit_s)
    assert cluster.texts("n2", 1) == []
    cluster.set_full("n2", False)
    cluster.advance(1.0)
    assert cluster.texts("n2", 1) == ["missed"]
    assert cluster.leader_terms(1) == [("n1", term)]
    assert cluster.group("n2", 1).hibernating == (version == HIBERNATING)


@BOTH
def test_a_leader_whose_majority_needs_an_unfit_follower_steps_down(version):
    cluster = Cluster(version=version)
    cluster.set_full("n2")
    cluster.crash("n3")
    assert not cluster.write("waits")
    cluster.advance(2.0)
    assert cluster.leaders(0) == cluster.leaders(1) == []
    cluster.set_full("n2", False)
    cluster.advance(2.0)
    assert cluster.texts("n2", 1) == ["waits"]


# --- in elections ---


def test_an_unfit_node_neither_votes_nor_accepts_a_transfer():
    cluster = Cluster()
    group = cluster.group("n2")
    term = group.term
    cluster.set_full("n2")
    reports = cluster.on_wire(sender="n2")
    cluster.hand("n1", "n2", TimeoutNow(0, term))
    cluster.hand("n3", "n2", RequestVote(0, term + 1, 99, term, transfer=True))
    assert (group.term, group.role) == (term, Role.FOLLOWER)
    assert cluster.on_wire(sender="n2") == reports


@pytest.mark.parametrize("nodes", [1, 3])
def test_an_unfit_node_starts_no_term(nodes):
    cluster = RaftCluster(nodes)
    cluster.set_full("n1")
    for _ in range(3):
        cluster.fire("n1")
        cluster.deliver(sender="n1")
        cluster.deliver(to="n1")
    assert cluster.group("n1").term == 1 and cluster.ports["n1"].writes == 0


@pytest.mark.parametrize("restarted", [["n3"], ["n1", "n2", "n3"]])
def test_restarted_voters_do_not_wait_for_the_longer_log_of_an_unfit_node(restarted):
    """It cannot win, so they would wait for as long as it showed that log."""
    cluster = Cluster(guarded=True)
    cluster.crash("n3")
    cluster.cut = lambda packet: type(packet.message) is AppendEntries
    assert not cluster.write("only on n1")
    cluster.set_full("n1")
    cluster.advance(3.0)
    cluster.cut = lambda _: False
    for name in restarted:
        cluster.restart(name)
    cluster.set_full("n1")
    cluster.advance(3.0)
    [leader] = cluster.leaders(1)
    assert leader != "n1" and cluster.write("a", leader)


# --- as a leader ---


@BOTH
def test_an_unfit_leader_transfers_to_a_node_that_is_fit(version):
    cluster = Cluster(5, version)
    term = cluster.group("n1", 1).term
    cluster.set_full("n2")
    cluster.advance(0.5)
    cluster.set_full("n1")
    cluster.advance(0.5)
    assert cluster.leaders(1) == ["n1"], "the others are a majority"
    assert not cluster.nodes["n1"].transfer()
    cluster.flush("n1")
    cluster.advance(2 * BEAT_S)
    assert cluster.nodes["n1"].transfer()
    [(leader, new_term)] = cluster.leader_terms(1)
    assert leader != "n2" and new_term == term + 1
    assert cluster.write("a", leader)


@BOTH
@pytest.mark.parametrize("nodes", [1, 2, 3])
def test_an_unfit_leader_steps_down_unless_the_others_are_a_majority(nodes, version):
    cluster = Cluster(nodes, version)
    if nodes == 3:
        cluster.crash("n3")
        cluster.advance(3.0)
    assert cluster.group("n1", 1).hibernating == (version == HIBERNATING)
    cluster.set_full("n1")
    cluster.advance(2 * BEAT_S)
    assert cluster.leaders(0) == cluster.leaders(1) == []
    cluster.advance(10.0)
    assert cluster.leaders(0) == cluster.leaders(1) == []
    cluster.set_full("n1", False)
    cluster.advance(2.0)
    [leader] = cluster.leaders(1)
    assert cluster.write("a", leader)


def test_an_unfit_leader_that_hibernates_steps_down_when_it_loses_that_majority():
    cluster = Cluster(version=HIBERNATING)
    cluster.set_full("n1")
    cluster.advance(3.0)
    assert cluster.group("n1", 1).hibernating
    cluster.crash("n3")
    cluster.advance(0.5)
    assert cluster.leaders(0) == cluster.leaders(1) == []


@pytest.mark.slow
@BOTH
@pytest.mark.parametrize(("nodes", "unfit"), [(1, "n1"), (2, "n1"), (2, "n2")])
def test_log_time_stands_still_while_the_majority_needs_an_unfit_node(nodes, unfit, version):
    """Otherwise sessions and leases would expire, although nobody could renew them."""
    cluster = Cluster(nodes, version)
    cluster.write("a")
    before_us = cluster.nodes["n1"].log_time_us(0)
    cluster.set_full(unfit)
    cluster.advance(60.0)
    cluster.set_full(unfit, False)
    cluster.advance(1.0)
    [leader] = cluster.leaders(0)
    passed_s = (cluster.nodes[leader].log_time_us(0) - before_us) / 1e6
    assert 0 <= passed_s < cluster.settings.peer_grace_s + 1.5
