"""The logs of all groups stay within the node's share, whatever its followers do."""

import pytest

from coterie.protocols.raft.settings import Settings

from support.raft_harness import RaftCluster

GROUPS, ENTRY_BYTES = 5, 10_000


@pytest.fixture
def cluster():
    settings = Settings(replicated_tail_bytes=ENTRY_BYTES, replay_bytes=8 * ENTRY_BYTES)
    cluster = RaftCluster(3, groups=GROUPS, settings=settings)
    for number in range(GROUPS):
        cluster.set_deadline("n1", cluster.time, number)
    cluster.advance(0.01)
    return cluster


def write(cluster, rounds):
    for _ in range(rounds):
        for group in range(1, GROUPS):
            cluster.propose("n1", "x" * ENTRY_BYTES, token=object(), group=group)
        cluster.settle()


def entries_in_memory(cluster):
    return sum(group.log.bytes for group in cluster.nodes["n1"].groups.values()) // ENTRY_BYTES


def cut_off_n3(cluster):
    cluster.cut = lambda packet: "n3" in (packet.sender, packet.to)


def test_a_silent_follower_pins_nothing_and_catches_up_from_disk(cluster):
    cut_off_n3(cluster)
    write(cluster, 10)
    assert entries_in_memory(cluster) == 40, "it may only be late"
    cluster.advance(1)
    write(cluster, 1)
    assert entries_in_memory(cluster) <= GROUPS
    cluster.cut = lambda packet: False
    cluster.advance(2)
    assert all(len(cluster.texts("n3", group)) == 11 for group in range(1, GROUPS))
    assert not cluster.nodes["n3"].snapshots.installed


def test_a_follower_that_lags_pins_no_more_than_the_share(cluster):
    cluster.allowances["n1"].log_tail.set_limit(12 * ENTRY_BYTES)
    cut_off_n3(cluster)
    write(cluster, 10)
    assert 6 <= entries_in_memory(cluster) <= 12


def test_large_requests_wait_while_the_leaders_disk_is_behind(cluster):
    raft = cluster.nodes["n1"]
    cluster.allowances["n1"].log_tail.set_limit(12 * ENTRY_BYTES)
    cluster.stalled.add("n1")
    write(cluster, 2)
    assert raft.uncommitted_bytes(1) == 0
    write(cluster, 2)
    assert raft.uncommitted_bytes(1) >= raft.settings.uncommitted_bytes
    cluster.stalled.clear()
    cluster.sync("n1")
    assert raft.uncommitted_bytes(1) == 0


def test_large_requests_wait_while_snapshots_are_behind(cluster):
    raft = cluster.nodes["n1"]
    cluster.allowances["n1"].spare_replay.set_limit(0)
    work = cluster.work
    cluster.work = lambda name, **more: 0 if name == "n1" else work(name, **more)
    write(cluster, 2)
    assert raft.uncommitted_bytes(1) == 0
    write(cluster, 4)
    assert raft.uncommitted_bytes(1) >= raft.settings.uncommitted_bytes
    cluster.work = work
    cluster.advance(1)
    assert raft.uncommitted_bytes(1) == 0
