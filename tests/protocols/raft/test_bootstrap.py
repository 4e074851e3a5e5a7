"""Bootstrap, joining, and the return of a node that lost its disk."""

from __future__ import annotations

import pytest

from coterie.protocols.errors import Code
from coterie.protocols.raft.consensus.messages import RequestPreVote, RequestVote
from coterie.protocols.raft.consensus.state.group import Role
from coterie.protocols.raft.messages import Introduce, Introduced
from coterie.protocols.raft.settings import Settings
from coterie.protocols.records import Member
from coterie.protocols.versions import CLUSTER, OLDEST

from support.raft_harness import PLUGINS, Disk, RaftCluster


def clusters(cluster: RaftCluster) -> set[int]:
    return {cluster.nodes[name].cluster for name in cluster.nodes}


def bootstrapped(nodes: int = 3) -> RaftCluster:
    cluster = RaftCluster(nodes, bootstrapped=False)
    cluster.advance(2.0)
    return cluster


def test_an_empty_cluster_is_bootstrapped() -> None:
    cluster = bootstrapped()
    [cluster_id] = clusters(cluster)
    assert cluster_id and {disk.cluster for disk in cluster.disks.values()} == {cluster_id}
    assert len(cluster.leaders()) == 1
    for name in cluster.names:
        assert cluster.group(name).log.get(1) == cluster.group("n1").log.get(1)
        members = cluster.group(name).members.values()
        assert {member.node: member.incarnation for member in members} == cluster.incarnations


def test_a_single_node_bootstraps_at_once() -> None:
    cluster = RaftCluster(1, bootstrapped=False)
    cluster.advance(0.4)
    assert cluster.leaders() == ["n1"]


def test_only_the_first_configured_node_bootstraps() -> None:
    cluster = RaftCluster(bootstrapped=False)
    cluster.crash("n1")
    cluster.advance(40.0)
    assert clusters(cluster) == {0}
    cluster.boot("n1")
    cluster.advance(2.0)
    assert len(clusters(cluster)) == 1 and cluster.leaders()


def test_nobody_bootstraps_without_a_majority() -> None:
    cluster = RaftCluster(5, bootstrapped=False)
    for name in ("n3", "n4", "n5"):
        cluster.crash(name)
    cluster.advance(40.0)
    assert clusters(cluster) == {0}


def test_five_of_more_nodes_vote_and_they_are_there() -> None:
    cluster = RaftCluster(7, bootstrapped=False)
    for name in ("n2", "n3", "n4"):
        cluster.crash(name)
    cluster.advance(33.0)
    [leader] = cluster.leaders()
    members = cluster.group(leader).members.values()
    assert [member.node for member in members if member.voter] == ["n1", "n2", "n5", "n6", "n7"]


def test_a_node_that_was_not_seen_is_recorded_later() -> None:
    """A majority bootstraps after 30 s; the third has incarnation 0 until it presents itself."""
    cluster = RaftCluster(bootstrapped=False)
    cluster.crash("n3")
    cluster.advance(29.9)
    for name in ("n1", "n2"):
        assert "NEW, EMPTY cluster will be created in 27 s" in cluster.ports[name].warnings[0][1]
        assert cluster.nodes[name].status()["waiting_for"] == ["n3"]
    assert clusters(cluster) == {0}
    cluster.advance(2.0)
    [leader] = cluster.leaders()
    assert cluster.group(leader).members["n3"].incarnation == 0
    assert cluster.group(leader).voters == 3
    cluster.boot("n3")
    cluster.advance(2.0)
    member = cluster.group(leader).members["n3"]
    assert (member.incarnation, member.voter) == (103, True)
    assert cluster.group("n3").voting and cluster.group("n3").commit == cluster.group(leader).commit
    cluster.crash(leader)
    cluster.advance(2.0)
    assert len(cluster.leaders()) == 1


def test_the_cluster_id_is_announced_only_when_its_entry_is_durable() -> None:
    cluster = RaftCluster(bootstrapped=False)
    cluster.autosync = False
    cluster.advance(1.5)
    assert cluster.group("n1").log.last_index == 1
    assert cluster.nodes["n1"].cluster == 0 and clusters(cluster) == {0}
    assert all(not packet.message.cluster for packet in cluster.on_wire(kind=Introduced))
    # It is no longer empty, and not of a cluster yet: it answers nobody.
    cluster.wire.clear()
    cluster.hand("n2", "n1", Introduce(0, Member("n2", 102, True), PLUGINS))
    assert not cluster.wire
    cluster.restart("n1")
    assert cluster.group("n1").log.last_index == 0
    cluster.autosync = True
    cluster.advance(2.0)
    assert len(cluster.leaders()) == 1


def test_the_cluster_is_known_after_a_restart() -> None:
    cluster = bootstrapped()
    [cluster_id] = clusters(cluster)
    cluster.disks["n2"].cluster = 0  # it ended between the log's write and that of node.json
    cluster.restart("n2")
    assert cluster.nodes["n2"].cluster == cluster_id == cluster.disks["n2"].cluster


def test_a_node_without_a_cluster_never_votes() -> None:
    cluster = RaftCluster(bootstrapped=False)
    cluster.wire.clear()
    cluster.hand("n2", "n1", RequestVote(0, 5, 9, 9))
    cluster.hand("n2", "n1", RequestPreVote(0, 5, 9, 9))
    assert not cluster.wire and cluster.group("n1").term == 0


def test_an_old_response_of_an_empty_node_does_not_bootstrap() -> None:
    """The answer must be to a question of this incarnation: else a first node whose disk was
    lost could found a second cluster on what its peers said before the first."""
    cluster = RaftCluster(bootstrapped=False)
    for name in ("n2", "n3"):
        cluster.crash(name)
    for name in ("n2", "n3"):
        member = Member(name, cluster.incarnations[name], True)
        cluster.hand(name, "n1", Introduced(0, member, PLUGINS, requester=55))
    cluster.advance(40.0)
    assert clusters(cluster) == {0}


@pytest.mark.parametrize("recorded", [0, 101], ids=["without a log", "at version 1"])
def test_an_empty_node_stops_only_for_a_peer_that_is_known_to_be_older(recorded) -> None:
    cluster = RaftCluster(bootstrapped=False)
    for name in ("n2", "n3"):
        cluster.crash(name)
    peer, supported = Member("n2", 102, True), ((CLUSTER, OLDEST),)
    cluster.hand("n2", "n1", Introduced(7, peer, (), 101, recorded, supported=supported))
    assert (bool(cluster.ports["n1"].stopped), clusters(cluster)) == (bool(recorded), {0})


def test_only_configured_nodes_count_for_bootstrap() -> None:
    cluster = RaftCluster(bootstrapped=False)
    for name in ("n2", "n3"):
        cluster.crash(name)
    cluster.hand("x9", "n1", Introduced(0, Member("x9", 5, True), PLUGINS, requester=101))
    cluster.advance(40.0)
    assert clusters(cluster) == {0}


def test_the_first_node_does_not_bootstrap_twice() -> None:
    """Its disk is lost while the others live, or one of them: it joins them."""
    cluster = bootstrapped()
    [cluster_id] = clusters(cluster)
    cluster.crash("n3")
    cluster.wipe("n1", 999)
    cluster.advance(5.0)
    assert cluster.nodes["n1"].cluster == cluster_id


def test_a_node_that_lost_its_disk_comes_back_as_a_learner_then_as_a_voter() -> None:
    cluster = bootstrapped()
    [leader] = cluster.leaders()
    cluster.propose(leader, "a")
    cluster.settle()
    other = next(name for name in cluster.names if name != leader)
    cluster.wipe(other, 999)
    while not cluster.nodes[other].cluster:
        cluster.advance(0.001, deliver=False)
        cluster.deliver()
    assert cluster.group(other).log.last_index == 0
    seen = []
    for _ in range(300):
        cluster.advance(0.01)
        member = cluster.group(leader).members[other]
        if (member.incarnation, member.voter) not in seen:
            seen.append((member.incarnation, member.voter))
    assert seen[-2:] == [(999, False), (999, True)]
    assert cluster.texts(other) == ["a"] and cluster.group(other).voting
    assert cluster.leaders() == [leader]


def test_a_lost_disk_never_votes_twice() -> None:
    """n2 voted for n1, lost its disk, and votes again: that vote does not count."""
    cluster = RaftCluster()
    cluster.cut = lambda packet: "n3" in (packet.sender, packet.to)
    cluster.elect("n1")
    cluster.wipe("n2", 999)
    cluster.cut = lambda packet: "n1" in (packet.sender, packet.to)
    cluster.advance(5.0)
    assert cluster.group("n3").role is not Role.LEADER
    assert cluster.group("n3").term <= cluster.group("n1").term + 1


def test_a_follower_behind_follows_a_leader_it_has_not_recorded() -> None:
    """n2 came back under a new incarnation while n3 was away, and leads when n3 returns."""
    cluster = bootstrapped(5)
    cluster.elect("n1")
    cluster.crash("n3")
    cluster.wipe("n2", 999)
    cluster.advance(3.0)
    assert cluster.group("n1").members["n2"].voter
    assert cluster.nodes["n1"].transfer_leadership(0, "n2")
    cluster.settle()
    cluster.crash("n1")
    cluster.drop_unrecorded()
    cluster.boot("n3")
    cluster.advance(3.0)
    assert cluster.leaders() == ["n2"] and cluster.group("n3").members["n2"].incarnation == 999


def test_a_wiped_node_becomes_a_voter_and_stops_introducing_itself() -> None:
    cluster = bootstrapped()
    cluster.elect("n1")
    cluster.wipe("n3", 999)
    cluster.advance(4.0)
    member = cluster.group("n1").members["n3"]
    assert (member.incarnation, member.voter) == (999, True)
    cluster.wire.clear()
    cluster.advance(1.0, deliver=False)
    assert not cluster.on_wire(kind=Introduce)


def test_a_late_introduction_of_a_lost_incarnation_changes_nothing() -> None:
    """An hour late the leader hears of an incarnation that is gone. Recorded anew it would cost its
    successor the vote, which is needed while another node is down."""
    cluster = RaftCluster()
    cluster.elect("n1")
    cluster.wipe("n3", 999)
    cluster.advance(2.0)
    cluster.drop_misaddressed()
    cluster.crash("n2")
    late = Introduce(cluster.nodes["n1"].cluster, Member("n3", 103, True), PLUGINS)
    cluster.hand("n3", "n1", late)
    cluster.advance(4.0)
    member = cluster.group("n1").members["n3"]
    assert (member.incarnation, member.voter) == (999, True)
    assert len(cluster.leaders()) == 1


def test_a_node_that_cannot_run_the_cluster_does_not_join() -> None:
    cluster = bootstrapped()
    cluster.crash("n3")
    cluster.disks["n3"] = Disk()
    cluster.incarnations["n3"] = 999
    cluster.plugins["n3"] = (("note", 1), ("raft", 1))
    cluster.boot("n3")
    cluster.advance(0.01)
    failure = cluster.ports["n3"].stopped
    assert failure is not None and failure.code is Code.PLUGINS_DIFFER
    assert "upgrade this node" in failure.text
    assert cluster.nodes["n3"].cluster == 0


def test_a_node_restarts_with_a_further_plugin() -> None:
    cluster = bootstrapped()
    cluster.plugins["n3"] = (*PLUGINS, ("late", 2))
    cluster.restart("n3")
    assert cluster.ports["n3"].stopped is None


def test_a_node_of_another_cluster_gets_no_response() -> None:
    cluster = bootstrapped()
    cluster.wire.clear()
    stranger = Member("n3", 5, True)
    cluster.hand("n3", "n1", Introduce(4711, stranger, PLUGINS))
    cluster.hand("x9", "n1", Introduce(cluster.nodes["n1"].cluster, Member("x9", 5, True), PLUGINS))
    assert [type(packet.message) for packet in cluster.wire] == [Introduced]
    assert cluster.group("n1").log.last_index == cluster.group("n2").log.last_index


def test_a_node_reports_the_recorded_incarnations_of_its_peers() -> None:
    cluster = bootstrapped()
    cluster.elect("n1")
    raft = cluster.nodes["n3"]
    assert raft.recorded_incarnation("n2") == 102 and raft.recorded_incarnation("x") is None
    # Of our leader anything is heeded: only it could tell us that it is another one by now.
    assert raft.recorded_incarnation("n1") is None
    assert RaftCluster(bootstrapped=False).nodes["n1"].recorded_incarnation("n2") is None


def test_a_node_that_moved_is_recorded_at_its_new_address() -> None:
    """Else nobody connects to it there: it hears of no leader, and introduces itself for ever."""
    cluster = bootstrapped()
    [leader] = cluster.leaders()
    moved = next(name for name in cluster.names if name != leader)
    before = cluster.group(leader).members[moved]
    there = Member(moved, before.incarnation, True, "there:1", "there:2", "there:3")
    for _ in range(2):
        cluster.hand(moved, leader, Introduce(cluster.nodes[leader].cluster, there, PLUGINS))
        cluster.settle()
        group = cluster.group(leader)
        assert group.members[moved] == there and group.voters == 3
        assert group.configuration is not None and not group.configuration.removed
        assert len(group.configurations) == 2, "it is recorded once"


def test_a_node_that_comes_under_a_name_in_use_takes_no_message_of_its_owner() -> None:
    cluster = bootstrapped()
    [leader] = cluster.leaders()
    name = next(name for name in cluster.names if name != leader)
    cluster_id, port = cluster.nodes[leader].cluster, cluster.ports[leader]
    port.reached.clear()
    for number, incarnation in ((0, 7), (0, 0), (cluster_id, 7)):
        other = Member(name, incarnation, True, "there:1", "there:2", "there:3")
        cluster.hand(name, leader, Introduce(number, other, PLUGINS))
    assert not port.reached


@pytest.mark.parametrize("nodes", [1, 3])
def test_a_node_announces_its_new_client_endpoint(nodes: int) -> None:
    """Its peers reach it where they did, so that it hears of the leader at once, or leads."""
    cluster = bootstrapped(nodes)
    for name in cluster.names:
        cluster.crash(name)
        cluster.boot(name, client_endpoint="there")
        cluster.advance(2.0)
    [leader] = cluster.leaders()
    members = cluster.group(leader).members.values()
    assert [member.client_endpoint for member in members] == ["there"] * nodes
    cluster.wire.clear()
    cluster.advance(1.0, deliver=False)
    assert not cluster.on_wire(kind=Introduce)


@pytest.mark.parametrize("strict", ["n1", "n2"])
def test_bootstrap_all_on_any_node_waits_for_every_peer(strict):
    cluster = RaftCluster(bootstrapped=False)
    cluster.crash("n3")
    cluster.settings = Settings(bootstrap_all=True)
    cluster.restart(strict)
    cluster.advance(100.0)
    assert clusters(cluster) == {0}
    assert "no response from n3" in cluster.ports[strict].warnings[-1][1]
    cluster.boot("n3")
    cluster.advance(1.0)
    assert len(clusters(cluster)) == 1 and cluster.leaders()


def test_the_wait_starts_when_a_majority_is_present():
    cluster = RaftCluster(bootstrapped=False)
    cluster.cut = lambda packet: True
    cluster.advance(60.0)
    cluster.cut = lambda packet: "n3" in (packet.sender, packet.to)
    cluster.advance(29.0)
    assert clusters(cluster) == {0}


@pytest.mark.parametrize(("can_send", "seconds"), [(False, 25.0), (True, 100.0)])
def test_two_wiped_nodes_wait_for_an_unreachable_survivor(can_send, seconds):
    cluster = bootstrapped()
    [original] = clusters(cluster)
    cluster.cut = lambda packet: packet.to == "n3" or (packet.sender == "n3" and not can_send)
    cluster.wipe("n1", 901)
    cluster.wipe("n2", 902)
    cluster.advance(seconds)
    assert clusters(cluster) == {0, original}
    cluster.cut = lambda packet: False
    cluster.advance(1.0)
    assert clusters(cluster) == {original}


@pytest.mark.parametrize(("name", "down"), [("n3", False), ("n3", True), ("n1", False)])
def test_a_late_introduction_of_an_unrecorded_incarnation_evicts_nobody(name, down):
    cluster = RaftCluster()
    cluster.elect("n1")
    before = dict(cluster.group("n1").members)
    if down:
        cluster.crash(name)
    cluster_id, ghost = cluster.nodes["n1"].cluster, Member(name, 555, True)
    for _ in range(5):
        cluster.hand(name, "n1", Introduce(cluster_id, ghost, PLUGINS))
        cluster.hand(name, "n1", Introduced(cluster_id, ghost, PLUGINS, requester=101))
        cluster.advance(0.5)
    assert cluster.group("n1").members == before


def test_a_late_response_to_a_challenge_evicts_nobody():
    cluster = RaftCluster()
    cluster.elect("n1")
    cluster_id, ghost = cluster.nodes["n1"].cluster, Member("n3", 555, True)
    cluster.hand("n3", "n1", Introduce(cluster_id, ghost, PLUGINS))
    [challenge] = cluster.on_wire(kind=Introduce)
    cluster.drop()
    cluster.advance(2.0)
    nonce = challenge.message.member.incarnation
    cluster.hand("n3", "n1", Introduced(cluster_id, ghost, PLUGINS, nonce))
    assert cluster.group("n1").members["n3"].incarnation == 103


def send_foreign_frames(cluster, sender):
    for _ in range(20):
        cluster.nodes["n1"].on_foreign_frame(sender, 0xBAD)
        cluster.advance(0.1)
    return cluster.nodes["n1"].status()["foreign"]


def test_a_foreign_peer_is_reported_until_it_falls_silent():
    cluster = bootstrapped()
    cluster.crash("n3")
    assert send_foreign_frames(cluster, "n3") == {"n3": 0xBAD}
    [(event, reason)] = cluster.ports["n1"].warnings
    assert event == "foreign cluster" and "n3 belongs to cluster 0000000000000bad" in reason
    cluster.advance(11.0)
    assert not cluster.nodes["n1"].status()["foreign"]


@pytest.mark.parametrize("sender", ["n1", "n3", "x9"])
def test_stray_frames_of_an_unrelated_cluster_are_no_conflict(sender):
    cluster = bootstrapped()
    assert not send_foreign_frames(cluster, sender) and not cluster.ports["n1"].warnings


@pytest.mark.parametrize("disk", ["empty", "from before the leader joined"])
def test_a_node_catches_up_from_a_leader_that_its_settings_do_not_list(disk: str) -> None:
    cluster = RaftCluster(5)
    cluster.elect("n1")
    five = tuple(cluster.group("n1").members.values())

    def reconfigure(members):
        assert cluster.nodes["n1"].reconfigure(0, members) is None
        cluster.advance(1.0)

    def has_no_socket(packet):
        known = {m.node for m in (*cluster.configured, *cluster.ports["n3"].reached)}
        return packet.sender == "n3" and packet.to not in known | set(cluster.group("n3").members)

    cluster.crash("n5")
    reconfigure(five[:4])
    cluster.crash("n3")
    cluster.wipe("n5", 205)
    reconfigure((*five[:4], Member("n5", 0, False)))
    cluster.advance(3.0)
    assert cluster.nodes["n1"].transfer_leadership(0, "n5")
    cluster.advance(1.0)
    assert cluster.leaders() == ["n5"]
    cluster.configured, cluster.cut = cluster.configured[:3], has_no_socket
    cluster.wipe("n3", 203) if disk == "empty" else cluster.boot("n3")
    cluster.propose("n5", "news")
    cluster.advance(6.0)
    assert cluster.leaders() == ["n5"]
    assert cluster.texts("n3") == ["news"] and cluster.group("n3").voting
