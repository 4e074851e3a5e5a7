"""Rewrites that free the oldest WAL segment must end, and must not stall the log."""

from __future__ import annotations

import pytest

from coterie.protocols.raft.consensus.state.log import total_size
from coterie.protocols.raft.settings import Settings
from coterie.protocols.records import EntryRecord, Snapshot
from coterie.protocols.replica.room import Room

from support.raft_harness import RaftCluster

BATCH = 1000
GROUPS = range(8)


@pytest.fixture
def cluster():
    """n1 leads all groups, and each has a large and current snapshot."""
    cluster = RaftCluster(3, groups=len(GROUPS), settings=Settings(append_bytes=BATCH))
    for number in GROUPS:
        cluster.set_deadline("n1", cluster.time, number)
    cluster.advance(0.01)
    for number in GROUPS:
        group = cluster.group("n1", number)
        group.record_snapshot(Snapshot(group.replica.applied, group.term, 1 << 20, b"x" * 16))
    cluster.flush("n1")
    return cluster


def append(cluster, number, size, commit=True):
    cluster.propose("n1", "x" * size, token=object(), group=number)
    if commit:
        cluster.settle()
    cluster.wire.clear()


def rewritten(cluster, numbers=()):
    """Name these groups as pinning the log, if any. Return the entries that n1 then writes."""
    writes = cluster.disks["n1"].records
    before = len(writes)
    if numbers:
        cluster.nodes["n1"].compact(numbers)
    cluster.flush("n1")
    return [one.entry for write in writes[before:] for one in write if type(one) is EntryRecord]


@pytest.mark.parametrize("commit", [True, False])
def test_many_groups_are_rewritten_one_small_batch_at_a_time(cluster, commit):
    for number in GROUPS:
        append(cluster, number, BATCH // 2, commit)
    cluster.autosync = False
    entries = rewritten(cluster, GROUPS)
    count = 0
    while entries:
        assert total_size(entries) < 2 * BATCH
        assert not rewritten(cluster)
        count += len(entries)
        cluster.sync("n1", flush=False)
        entries = rewritten(cluster)
    assert count == len(GROUPS)


def test_waiting_groups_take_snapshots_once_the_node_is_unfit(cluster):
    for number in GROUPS:
        append(cluster, number, BATCH // 2)
    cluster.autosync = False
    first_batch = rewritten(cluster, GROUPS)
    cluster.nodes["n1"].set_fit(False)
    cluster.autosync = True
    assert not rewritten(cluster)
    assert cluster.nodes["n1"].snapshots.taken == len(GROUPS) - len(first_batch)


def test_entries_that_the_snapshot_holds_do_not_count(cluster):
    group = cluster.group("n1", 1)
    append(cluster, 1, 5 * BATCH)
    group.record_snapshot(Snapshot(group.replica.applied, group.term, 1 << 20, b"x" * 16))
    append(cluster, 1, 10)
    assert len(rewritten(cluster, [1])) == 1


def test_large_uncommitted_tail_waits_until_other_groups_have_written_as_much(cluster):
    append(cluster, 1, 5 * BATCH, commit=False)
    assert not rewritten(cluster, [1])
    append(cluster, 2, 6 * BATCH)
    assert len(rewritten(cluster, [1])) == 1
    assert not rewritten(cluster, [1])


def test_large_uncommitted_tails_need_room_for_all_of_them(cluster):
    append(cluster, 3, 6 * BATCH)
    for number in (1, 2):
        append(cluster, number, 5 * BATCH, commit=False)
    bodies = cluster.bodies["n1"].store
    bodies.room = Room(free=15 * BATCH)
    assert not rewritten(cluster, [1, 2])
    bodies.room = Room(free=25 * BATCH)
    assert len(rewritten(cluster, [1, 2])) == 2


def test_small_uncommitted_tail_is_not_rewritten_for_ever(cluster):
    append(cluster, 1, BATCH // 2, commit=False)
    assert len(rewritten(cluster, [1])) == 1
    assert not rewritten(cluster, [1])
    append(cluster, 2, BATCH)
    assert len(rewritten(cluster, [1])) == 1
