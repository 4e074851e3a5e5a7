"""Creating, dropping and recreating replicas, and removing members.

A recreated replica must not be credited with the votes or acknowledgements of the dropped one.
"""

from __future__ import annotations

import pytest

from coterie.protocols.errors import Code
from coterie.protocols.raft.consensus.membership import consider_promotion
from coterie.protocols.raft.consensus.messages import (
    AppendAccepted,
    AppendEntries,
    AppendRejected,
    Heartbeat,
    PreVoteResponse,
    RequestPreVote,
    RequestVote,
    VoteResponse,
)
from coterie.protocols.raft.consensus.state.group import Role
from coterie.protocols.raft.messages import Introduce, Introduced
from coterie.protocols.records import Configuration, DropRecord, Member

from support.raft_harness import CLUSTER, RaftCluster

GROUP = 1


def member(cluster: RaftCluster, name: str, voter: bool = True) -> Member:
    return Member(name, cluster.incarnations[name], voter)


def configure(cluster: RaftCluster, leader: str, *members: Member) -> int:
    """Change the group's members and let that be committed; the index of the change."""
    raft = cluster.nodes[leader]
    assert raft.reconfigure(GROUP, members) is None
    cluster.flush(leader)
    cluster.settle()
    assert cluster.group(leader, GROUP).commit == cluster.group(leader, GROUP).log.last_index
    return cluster.group(leader, GROUP).configurations[-1][0]


@pytest.fixture
def cluster() -> RaftCluster:
    """Four nodes with two groups; of group 1 n1 is the leader and n4 was removed."""
    cluster = RaftCluster(4, groups=2)
    cluster.turn_off_promotion()
    cluster.elect("n1", GROUP)
    cluster.propose("n1", "a", group=GROUP)
    cluster.settle()
    configure(cluster, "n1", *(member(cluster, name) for name in ("n1", "n2", "n3")))
    return cluster


def floor_of(cluster: RaftCluster) -> int:
    return cluster.group("n1", GROUP).configurations[-1][0]


def drop(cluster: RaftCluster, name: str = "n4") -> None:
    cluster.nodes[name].hosted.drop(GROUP, floor_of(cluster))
    cluster.flush(name)


def begin(cluster: RaftCluster, name: str = "n4") -> None:
    cluster.nodes[name].hosted.begin(GROUP)
    cluster.flush(name)


def test_a_replica_is_dropped_for_good(cluster: RaftCluster) -> None:
    term = cluster.group("n4", GROUP).term
    drop(cluster)
    assert any(isinstance(record, DropRecord) for record in cluster.disks["n4"].records[-1])
    for _ in range(2):
        raft = cluster.nodes["n4"]
        assert raft.hosted.held() == [0] and not raft.hosted.unknown(GROUP)
        state = raft.hosted.dormant[GROUP]
        assert (state.term, state.floor, state.held) == (term, floor_of(cluster), False)
        cluster.restart("n4")


def test_a_replica_is_dropped_only_by_a_configuration_that_is_not_older(
    cluster: RaftCluster,
) -> None:
    floor = floor_of(cluster)
    index = configure(cluster, "n1", member(cluster, "n1"), member(cluster, "n2"))
    assert cluster.group("n2", GROUP).configurations[-1][0] == index > floor
    with pytest.raises(AssertionError):
        cluster.nodes["n2"].hosted.drop(GROUP, floor)


def test_a_leader_that_drops_its_replica_fails_its_proposals(cluster: RaftCluster) -> None:
    cluster.drop()
    cluster.propose("n1", "late", group=GROUP)
    cluster.nodes["n1"].hosted.drop(GROUP, floor_of(cluster))
    assert cluster.ports["n1"].failures["late"].code is Code.LEADER_LOST
    assert cluster.nodes["n1"].leader(GROUP) == (None, 0)


def test_a_copy_begun_anew_has_no_vote_before_it_is_given_one(cluster: RaftCluster) -> None:
    drop(cluster)
    begin(cluster)
    cluster.time += 1.0
    for _ in range(2):
        group = cluster.group("n4", GROUP)
        last, term = group.log.last_index, group.term
        cluster.hand("n3", "n4", RequestPreVote(GROUP, term + 5, 900, term + 4))
        cluster.hand("n3", "n4", RequestVote(GROUP, term + 5, 900, term + 4))
        assert not cluster.on_wire(sender="n4", kind=PreVoteResponse)
        assert not cluster.on_wire(sender="n4", kind=VoteResponse)
        # Filled as far as the bootstrap entry, in which it is a voter: still none.
        first = cluster.group("n1", GROUP).log.get(1)
        append = AppendEntries(GROUP, term, 0, 0, 0, 0, (first,))
        cluster.hand("n1", "n4", append)
        assert group.log.last_index == max(1, last) and not group.voting
        cluster.time += 1.0
        cluster.restart("n4")


def test_a_recreated_replica_is_filled_and_votes_again(cluster: RaftCluster) -> None:
    drop(cluster)
    begin(cluster)
    three = [member(cluster, name) for name in ("n1", "n2", "n3")]
    configure(cluster, "n1", *three, member(cluster, "n4", voter=False))
    cluster.beat("n1")
    cluster.settle()
    assert cluster.texts("n4", GROUP) == ["a"] and not cluster.group("n4", GROUP).voting
    configure(cluster, "n1", *three, member(cluster, "n4"))
    assert cluster.group("n4", GROUP).voting
    cluster.elect("n4", GROUP)


def test_an_acknowledgement_from_a_dropped_replica_is_ignored(
    cluster: RaftCluster,
) -> None:
    group = cluster.group("n1", GROUP)
    old = AppendAccepted(GROUP, group.term, group.log.last_index, group.reads.round, 104)
    drop(cluster)
    three = [member(cluster, name) for name in ("n1", "n2", "n3")]
    assert (
        cluster.nodes["n1"].reconfigure(GROUP, [*three, member(cluster, "n4", voter=False)]) is None
    )
    cluster.flush("n1")
    cluster.hand("n4", "n1", old)
    assert group.peers["n4"].match == 0


def test_a_learner_that_dropped_its_replica_is_filled_from_the_start(cluster: RaftCluster) -> None:
    three = [member(cluster, name) for name in ("n1", "n2", "n3")]
    cluster.cut = lambda packet: packet.to == "n4"
    configure(cluster, "n1", *three, member(cluster, "n4", voter=False))
    group = cluster.group("n1", GROUP)
    round_number = group.reads.round
    cluster.hand("n4", "n1", AppendAccepted(GROUP, group.term, 2, round_number, 104))
    assert group.peers["n4"].match == 2
    cluster.nodes["n4"].hosted.drop(GROUP, floor_of(cluster) - 1)
    begin(cluster)
    cluster.hand("n4", "n1", AppendRejected(GROUP, group.term, 2, 1, 0, round_number, 104))
    assert group.peers["n4"].match == 0
    cluster.cut = lambda packet: False
    cluster.advance(1.0)
    assert group.peers["n4"].match == group.log.last_index


def test_a_learner_becomes_a_voter_only_with_the_entry_that_made_it_one() -> None:
    """Before it has that entry it may still give up the copy it acknowledged from."""
    cluster = RaftCluster(4, groups=2, learners=("n4",))
    cluster.elect("n1", GROUP)
    group = cluster.group("n1", GROUP)
    peer = group.peers["n4"]
    cluster.cut = lambda packet: "n4" in (packet.sender, packet.to)
    three = [member(cluster, name) for name in ("n1", "n2", "n3")]
    configure(cluster, "n1", *three)
    configure(cluster, "n1", *three, member(cluster, "n4", voter=False))
    peer = group.peers["n4"]
    peer.match = group.configurations[-1][0] - 1
    for _ in range(3):
        cluster.beat("n1")
        consider_promotion(group, peer, group.reads.round)
    assert not group.members["n4"].voter
    peer.match = group.log.last_index
    for _ in range(3):
        cluster.beat("n1")
        consider_promotion(group, peer, group.reads.round)
    assert group.members["n4"].voter


def test_a_group_is_bootstrapped_identically_and_only_once_on_each_member() -> None:
    cluster = RaftCluster(3)
    initial = Configuration(CLUSTER, tuple(member(cluster, name) for name in cluster.names))
    for name in cluster.names:
        cluster.nodes[name].hosted.bootstrap(5, initial, name == "n2")
        cluster.flush(name)
        with pytest.raises(AssertionError):
            cluster.nodes[name].hosted.bootstrap(5, initial, False)
    cluster.advance(0.140)
    assert cluster.leaders(5) == ["n2"], "the preferred node does not wait for its timer"
    assert {cluster.group(name, 5).log.get(1) for name in cluster.names} == {
        cluster.group("n1", 5).log.get(1)
    }
    cluster.restart("n3")
    assert cluster.nodes["n3"].hosted.held() == [0, 5]


def test_a_node_that_was_removed_is_told_and_does_not_come_back() -> None:
    cluster = RaftCluster(4)
    cluster.elect("n1")
    assert (
        cluster.nodes["n1"].reconfigure(0, [member(cluster, n) for n in ("n1", "n2", "n3")]) is None
    )
    cluster.flush("n1")
    cluster.settle()
    assert cluster.group("n2").configuration.removed == (("n4", 104),)  # type: ignore[union-attr]
    cluster.advance(5.0)
    stopped = cluster.ports["n4"].stopped
    assert stopped is not None and stopped.code is Code.REMOVED and "removed" in stopped.text
    cluster.hand(
        "n4", "n1", Introduce(CLUSTER, member(cluster, "n4"), cluster.nodes["n1"].bootstrap.plugins)
    )
    assert "n4" not in cluster.group("n1").members
    assert cluster.nodes["n2"].groups[0].role is Role.FOLLOWER


def test_a_node_that_is_known_is_recorded_for_good() -> None:
    cluster = RaftCluster()
    cluster.elect("n1")
    cluster.beat("n1")
    cluster.settle()
    cluster.cut = lambda packet: True
    again = Member("n3", 203, False)
    present = [member(cluster, name) for name in ("n1", "n2")]
    assert cluster.nodes["n1"].reconfigure(0, [*present, again]) is None
    cluster.flush("n1")
    assert cluster.group("n1").members["n3"] == again
    assert cluster.nodes["n1"].hosted.known()["n3"] == member(cluster, "n3")


def test_an_uncommitted_removal_is_not_reported_to_the_node() -> None:
    cluster = RaftCluster(4)
    cluster.elect("n1")
    cluster.beat("n1")
    cluster.settle()
    cluster.cut = lambda packet: isinstance(packet.message, AppendEntries)
    assert (
        cluster.nodes["n1"].reconfigure(0, [member(cluster, n) for n in ("n1", "n2", "n3")]) is None
    )
    cluster.flush("n1")
    cluster.hand(
        "n4", "n1", Introduce(CLUSTER, member(cluster, "n4"), cluster.nodes["n1"].bootstrap.plugins)
    )
    [response] = [packet.message for packet in cluster.on_wire(kind=Introduced)]
    assert isinstance(response, Introduced) and not response.removed


def test_a_node_that_returns_does_not_act_on_a_stale_table() -> None:
    """Before it has applied what its leader committed, its record of the cluster may be of long
    ago; that it knows of nothing more to apply says little (seed 15584)."""
    cluster = RaftCluster(5)
    cluster.elect("n1")
    cluster.propose("n1", "a")
    cluster.settle()
    cluster.beat("n1")
    cluster.settle()
    assert cluster.nodes["n5"].hosted.current()
    cluster.crash("n1")
    cluster.crash("n5")
    cluster.elect("n2")
    back = cluster.restart("n5")
    cluster.beat("n2")
    cluster.deliver(to="n5", kind=Heartbeat)
    assert cluster.group("n5").leader == "n2" and not back.hosted.current()
    cluster.advance(0.2)
    assert back.hosted.current()
