"""Real nodes repair a damaged body file, and give disk space back."""

from __future__ import annotations

import random
from pathlib import Path

import pytest

import coterie
from coterie.bench.harness.clusters import disk_of
from coterie.nodes.admin.administration import Administration

from support.clusters import new_cluster
from support.processes import DEADLINE_S, until

pytestmark = pytest.mark.slow

MIB = 1 << 20


def test_a_damaged_file_on_the_leader_is_repaired_and_all_is_delivered() -> None:
    bodies = [random.Random(number).randbytes(4096) for number in range(100)]
    with (
        new_cluster(3, env={"COTERIE_QUEUE_MEMORY_BYTES": "1MiB"}) as cluster,
        cluster.client(timeout=DEADLINE_S) as client,
    ):
        queue = client.queue("jobs", visibility=3600)
        for body in bodies:
            queue.put(body)

        def copies() -> list[Path]:
            found = list(cluster.data_dir.glob("node*/bodies/*.bodies"))
            first = min(found, key=lambda path: int(path.name.split("-")[1]), default=None)
            return [path for path in found if first and path.name == first.name]

        until(lambda: len(copies()) == 3, "all nodes have the first file")
        name, intact = copies()[0].name, copies()[0].read_bytes()
        leader = leadership(cluster, group := name.split("-")[0])
        damaged = cluster.data_dir / leader[0] / "bodies" / name
        damaged.write_bytes(bytes(len(intact)))
        # The messages stay leased, so the file is still needed.
        assert [queue.get(timeout=DEADLINE_S).body for _ in bodies] == bodies
        until(
            # After an election, another node may have read its own copy instead.
            lambda: damaged.read_bytes() == intact or leadership(cluster, group) != leader,
            "the file is repaired",
        )


def leadership(cluster: coterie.LocalCluster, group: str) -> tuple[str, int]:
    """The group's leader and its term."""
    found = []

    def has_leader() -> bool:
        with Administration(cluster.endpoints) as administration:
            for node, reported in administration.described().items():
                state = reported["raft"]["groups"][group]
                if state["role"] == "leader":
                    found.append((node, state["term"]))
        return bool(found)

    until(has_leader, "the partition has a leader")
    return found[0]


def test_disk_space_comes_back_after_a_cache_is_cleared() -> None:
    with new_cluster(1) as cluster, cluster.client(timeout=DEADLINE_S) as client:
        cache, data = client.cache("values"), cluster.data_dir / "node1"
        for key in range(96):
            cache.set(str(key), bytes(MIB // 4))

        def log_has_shrunk() -> bool:
            disk = disk_of(data)
            return disk.log_bytes <= 32 * MIB and disk.snapshot_bytes > 12 * MIB

        until(log_has_shrunk, "snapshots have replaced the log")
        cache.clear()
        until(lambda: disk_of(data).snapshot_bytes < 4 * MIB, "the snapshots are small")
