"""An empty node whose configured peers are gone, and the leaders that claim it."""

import msgspec
import pytest

from coterie.protocols.raft.joining.bootstrap import PEERS_FIRST_S, SECOND_CLUSTER
from coterie.protocols.raft.messages import Introduce
from coterie.protocols.raft.settings import Settings
from coterie.protocols.records import Member

from support.raft_harness import CLUSTER, PLUGINS, RaftCluster

FOREIGN, LEADER = 4711, Member("x9", 5, True)
N1 = Member("n1", 101, True, peer_endpoint="here")


def replaced_peers():
    """The members are n1, n4 and n5. The settings of n1 name n2 and n3, which were removed."""
    cluster = RaftCluster(5)
    cluster.elect("n4")
    for name in "n2", "n3":
        staying = [member for member in cluster.group("n4").members.values() if member.node != name]
        assert cluster.nodes["n4"].reconfigure(0, staying) is None
        cluster.propose("n4", f"without {name}")
        cluster.advance(1.0)
        cluster.crash(name)

    def has_no_socket(packet):
        known = {m.node for m in (*cluster.configured, *cluster.ports["n1"].reached)}
        return packet.sender == "n1" and packet.to not in known | set(cluster.group("n1").members)

    cluster.configured, cluster.cut = cluster.configured[:3], has_no_socket
    return cluster


def test_a_lost_disk_is_refilled_although_all_configured_peers_were_replaced():
    cluster = replaced_peers()
    cluster.wipe("n1", 999)
    cluster.advance(10.0)
    assert cluster.texts("n1") == ["without n2", "without n3"]
    assert cluster.group("n4").members["n1"] == Member("n1", 999, True)


def test_a_claimed_node_creates_no_cluster_with_a_removed_peer_that_runs_empty():
    cluster = replaced_peers()
    cluster.wipe("n1", 999)
    cluster.wipe("n2", 998)
    cluster.advance(40.0)
    assert {raft.cluster for raft in cluster.nodes.values()} == {0, CLUSTER}
    _, warning = cluster.ports["n1"].warnings[-1]
    assert "lists it as a member" in warning and "--peers" in warning
    assert "member add" not in warning


def is_followed(claim=N1, after_s=PEERS_FIRST_S + 0.1, peer_cluster=None, key=""):
    """Whether an empty n1, alone, responds to a claim by asking its sender."""
    cluster = RaftCluster(bootstrapped=False)
    for name in cluster.names:
        cluster.crash(name)
    cluster.wire.clear()
    raft = cluster.boot("n1", key=key)
    raft.bootstrap.identity = msgspec.structs.replace(raft.identity, peer_endpoint="here")
    cluster.advance(after_s)
    if peer_cluster is not None:
        cluster.hand("n2", "n1", Introduce(peer_cluster, Member("n2", 102, True), PLUGINS))
    cluster.hand("x9", "n1", Introduce(FOREIGN, LEADER, PLUGINS, claim=claim))
    cluster.advance(1.0, deliver=False)
    is_asked = bool(cluster.on_wire(to="x9"))
    assert is_asked == (LEADER in cluster.ports["n1"].reached) and not raft.cluster
    return is_asked


@pytest.mark.parametrize(
    "doubt",
    [
        {"claim": None},
        {"claim": msgspec.structs.replace(N1, node="n7")},
        {"claim": msgspec.structs.replace(N1, peer_endpoint="elsewhere")},
        {"after_s": PEERS_FIRST_S - 0.1},
        {"peer_cluster": 0},
        {"peer_cluster": CLUSTER},
        {"key": "key of n1"},
    ],
    ids=["no leader", "name", "address", "early", "empty peer", "peer's cluster", "own key"],
)
def test_a_doubtful_claim_is_not_followed(doubt):
    assert is_followed() and not is_followed(**doubt)


def test_a_node_that_has_a_cluster_ignores_claims():
    cluster = RaftCluster()
    cluster.advance(PEERS_FIRST_S + 1)
    cluster.hand("x9", "n1", Introduce(FOREIGN, LEADER, PLUGINS, claim=N1))
    assert LEADER not in cluster.ports["n1"].reached


def grown_from_one_node(nodes, **settings):
    """The settings of n1 name only itself. It has just lost its disk while it led."""
    cluster = RaftCluster(nodes, settings=Settings(listens_first=True, **settings))
    cluster.elect("n1")
    cluster.propose("n1", "before")
    cluster.advance(1.0)
    cluster.configured = cluster.configured[:1]
    cluster.wipe("n1", 999)
    return cluster


@pytest.mark.parametrize(
    "settings",
    [
        {},
        {"heartbeat_s": 0.3, "election_timeout_min_s": 1.0, "election_timeout_max_s": 2.0},
        {"election_timeout_min_s": 6.0, "election_timeout_max_s": 9.0, "peer_grace_s": 0},
    ],
    ids=["default", "slow heartbeat", "slow election"],
)
def test_a_lost_disk_is_refilled_although_no_peer_is_configured(settings):
    cluster = grown_from_one_node(3, **settings)
    cluster.advance(30.0)
    assert cluster.texts("n1") == ["before"]
    assert cluster.group("n2").members["n1"] == Member("n1", 999, True)


def test_a_node_without_peers_creates_no_cluster_beside_one_that_has_no_leader():
    cluster = grown_from_one_node(2)
    cluster.advance(40.0)
    assert not cluster.nodes["n1"].cluster
    _, warning = cluster.ports["n1"].warnings[-1]
    assert "n2 of an existing cluster" in warning and "as its --peers" in warning


def test_a_pause_does_not_count_as_listening():
    cluster = RaftCluster(1, bootstrapped=False, settings=Settings(listens_first=True))
    cluster.advance(0.1)
    cluster.time += 60.0
    cluster.advance(2.0)
    assert not cluster.nodes["n1"].cluster


def test_a_node_without_peers_creates_a_cluster_if_nobody_contacts_it():
    cluster = RaftCluster(1, bootstrapped=False, settings=Settings(listens_first=True))
    cluster.advance(2.9)
    assert not cluster.nodes["n1"].cluster
    cluster.advance(0.5)
    assert cluster.nodes["n1"].cluster and not cluster.ports["n1"].warnings


@pytest.mark.parametrize("nodes", [1, 2])
def test_nodes_that_may_not_bootstrap_wait_through_any_silence(nodes):
    cluster = RaftCluster(nodes, bootstrapped=False, settings=Settings(may_bootstrap=False))
    cluster.advance(60.0)
    assert not cluster.nodes["n1"].cluster
    assert "--bootstrap-file" in cluster.ports["n1"].warnings[-1][1]


def test_any_contact_keeps_a_majority_from_creating_a_cluster():
    cluster = RaftCluster(bootstrapped=False)
    cluster.crash("n3")
    cluster.nodes["n2"].on_foreign_frame("x9", FOREIGN)
    cluster.advance(60.0)
    assert not cluster.nodes["n1"].cluster


def is_stopped(nodes=1, claim=N1, shrinks=False):
    """Whether n1 stops when the leader of another cluster claims it."""
    cluster = RaftCluster(nodes)
    cluster.elect("n1")
    raft = cluster.nodes["n1"]
    if shrinks:
        assert raft.reconfigure(0, [cluster.group("n1").members["n1"]]) is None
        cluster.advance(1.0)
    raft.bootstrap.identity = msgspec.structs.replace(raft.identity, peer_endpoint="here")
    raft.on_foreign_frame("x9", FOREIGN, [Introduce(FOREIGN, LEADER, PLUGINS, claim=claim)])
    return cluster.ports["n1"].stopped is SECOND_CLUSTER


@pytest.mark.parametrize(
    "doubt",
    [
        {"claim": None},
        {"claim": msgspec.structs.replace(N1, node="n7")},
        {"claim": msgspec.structs.replace(N1, peer_endpoint="elsewhere")},
        {"nodes": 2},
        {"nodes": 2, "shrinks": True},
    ],
    ids=["no leader", "name", "address", "two nodes", "had other members"],
)
def test_a_claim_stops_only_a_node_that_bootstrapped_alone(doubt):
    assert is_stopped() and not is_stopped(**doubt)
