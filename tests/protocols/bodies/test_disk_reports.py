"""A full node takes no entries, and deletes the files that a peer's committed state has dropped."""

import pytest

from coterie.protocols.bodies.messages import DiskReport
from coterie.protocols.raft.consensus.messages import AppendEntries

from support.body_cluster import GROUP, REVIEWS_S, Cluster

REPORTED_S = 3.0
"""A full node first loses its leader, and then asks for the versions of its peers."""


@pytest.fixture
def cluster():
    return Cluster(versioned=True)


def fill(cluster, name):
    cluster.set_full(name)
    cluster.advance(REPORTED_S)


def lag(cluster, name):
    cluster.cut = lambda packet: packet.to == name and type(packet.message) is AppendEntries


def test_a_full_node_deletes_purged_and_compacted_files_without_their_entries(cluster):
    kept, purged, compacted = cluster.create(3)
    fill(cluster, "n2")
    applied = cluster.group("n2", GROUP).replica.applied
    cluster.apply(f"remove {purged}", f"replace {compacted}")
    cluster.advance(1)
    assert cluster.files("n2") == [kept]
    assert cluster.group("n2", GROUP).replica.applied == applied


def test_one_peer_is_enough_and_no_leader_is_needed(cluster):
    kept, purged = cluster.create(2)
    lag(cluster, "n2")
    cluster.remove(purged)
    cluster.crash("n1")
    fill(cluster, "n2")
    assert not cluster.leaders(GROUP) and cluster.files("n2") == [kept]


def test_a_full_node_deletes_files_although_its_log_is_stalled(cluster):
    first, second = cluster.create(2)
    cluster.remove(first)
    cluster.stalled.add("n2")
    cluster.advance(REVIEWS_S)
    assert cluster.files("n2") == [first, second], "the commit index is not durable"
    fill(cluster, "n2")
    assert cluster.files("n2") == [second]


def test_a_purge_that_has_not_committed_deletes_nothing(cluster):
    [number] = cluster.create()
    fill(cluster, "n2")
    lag(cluster, "n3")
    token = cluster.propose("n1", f"remove {number}", token=object(), group=GROUP)
    cluster.advance(REVIEWS_S)
    assert token not in cluster.ports["n1"].applied_results
    assert [cluster.files(name) for name in cluster.names] == [[number]] * 3


def test_a_full_node_keeps_files_that_a_lagging_peer_does_not_know(cluster):
    lag(cluster, "n3")
    numbers = cluster.create(2)
    fill(cluster, "n2")
    assert cluster.files("n2") == numbers


@pytest.mark.parametrize("restart", [False, True])
@pytest.mark.parametrize("needs_snapshot", [False, True])
def test_a_node_that_resumes_gets_its_copies_back_and_stops_reporting(
    cluster, restart, needs_snapshot
):
    purged, compacted = cluster.create(2)
    cluster.compact("n2", GROUP)
    fill(cluster, "n2")
    cluster.apply(f"remove {purged}", f"replace {compacted}", "create")
    if needs_snapshot:
        cluster.compact("n1", GROUP)
        cluster.restart_and_elect("n1")
    cluster.advance(REVIEWS_S)
    assert cluster.files("n2") == []
    if restart:
        cluster.restart("n2")
    else:
        cluster.set_full("n2", False)
    cluster.advance(REVIEWS_S)
    assert len(cluster.files("n2")) == 2
    assert cluster.disks["n2"].bodies == cluster.disks["n1"].bodies
    assert cluster.store("n2").is_complete(GROUP)
    assert cluster.nodes["n2"].snapshots.installed == needs_snapshot
    packets = []
    cluster.cut = packets.append
    cluster.advance(2)
    assert DiskReport not in {type(packet.message) for packet in packets}
