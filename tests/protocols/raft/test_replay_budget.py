"""Snapshots come rarely beside much stored data, but often enough for a quick restart."""

import pytest

from coterie.protocols.raft.settings import Settings
from coterie.protocols.records import Snapshot

from support.raft_harness import RaftCluster

GROUPS, BUSY, ENTRY_BYTES = 4, 2, 10_000


def entries_until_a_snapshot(snapshot_bytes, records, spare_memory_bytes):
    settings = Settings(replay_bytes=5 * ENTRY_BYTES, snapshot_bytes=7 * ENTRY_BYTES)
    cluster = RaftCluster(3, groups=GROUPS, settings=settings)
    for number in range(GROUPS):
        cluster.set_deadline("n1", cluster.time, number)
    cluster.advance(0.01)
    for number in range(GROUPS):
        group = cluster.group("n1", number)
        size = snapshot_bytes // GROUPS
        group.record_snapshot(Snapshot(group.replica.applied, group.term, size, b"x" * 16))
        group.growth.on_saving()
        group.growth.saved_records = records // GROUPS
    snapshots = cluster.nodes["n1"].snapshots
    cluster.allowances["n1"].spare_replay.set_limit(spare_memory_bytes)
    for count in range(1, 100):
        cluster.propose("n1", "x" * ENTRY_BYTES, token=object(), group=BUSY)
        cluster.settle()
        cluster.flush("n1")
        if snapshots.taken:
            busy = cluster.group("n1", BUSY)
            assert snapshots.taken == 1 and busy.snapshot.index == busy.replica.applied
            return count
    return None


@pytest.mark.parametrize(
    ("snapshot_bytes", "records", "spare_memory_bytes", "entries"),
    [
        pytest.param(100, 4, 1e9, 5, id="little data"),
        pytest.param(600_000, 10_000, 1e9, 29, id="half of all snapshots"),
        pytest.param(600_000, 10_000, 100_000, 10, id="little memory"),
        pytest.param(600_000, 10_000, 0, 5, id="no memory"),
    ],
)
def test_the_busiest_group_saves_at_the_budget(
    snapshot_bytes, records, spare_memory_bytes, entries
):
    assert entries_until_a_snapshot(snapshot_bytes, records, spare_memory_bytes) == entries


def test_operations_count_against_the_records_that_a_restart_restores(monkeypatch):
    monkeypatch.setattr("coterie.protocols.raft.snapshotting.replay_budget.RECORD_BYTES", 1 << 30)
    assert entries_until_a_snapshot(600_000, 80, 1e9) == 7


def snapshots_under_a_steady_load(writes_per_entry, write_bytes, least_bytes=40_000):
    cluster = RaftCluster(1, settings=Settings(replay_bytes=40_000))
    cluster.set_deadline("n1", cluster.time, 0)
    cluster.advance(0.01)
    node = cluster.nodes["n1"]
    cluster.allowances["n1"].least_replay.set_limit(least_bytes)
    applied_bytes = node.snapshots.turn.applied_bytes
    while node.snapshots.turn.applied_bytes < applied_bytes + 250_000:
        cluster.propose("n1", *["x" * write_bytes] * writes_per_entry, token=object())
        cluster.group("n1", 0).replica.machines["note"].texts.clear()  # The state keeps its size.
        cluster.settle()
    return node.snapshots.taken


@pytest.mark.slow
@pytest.mark.parametrize(
    ("writes_per_entry", "write_bytes", "least", "most"),
    [
        pytest.param(1, 50, 1.8, 2, id="tiny lone writes"),
        pytest.param(1, 400, 1.8, 2, id="lone writes"),
        pytest.param(30, 400, 1, 1, id="batches"),
    ],
)
def test_lone_writes_halve_the_replay_and_at_most_double_the_snapshots(
    writes_per_entry, write_bytes, least, most, monkeypatch
):
    taken = snapshots_under_a_steady_load(writes_per_entry, write_bytes)
    monkeypatch.setattr("coterie.protocols.raft.snapshotting.replay_budget.ENTRY_WORK_BYTES", 0)
    by_bytes = snapshots_under_a_steady_load(writes_per_entry, write_bytes)
    assert by_bytes > 3
    assert least <= taken / by_bytes <= most


def test_the_lower_budget_of_a_small_node_adds_no_snapshots_for_lone_writes():
    on_a_small_node = snapshots_under_a_steady_load(1, 400, least_bytes=29_000)
    assert on_a_small_node <= snapshots_under_a_steady_load(1, 400)
