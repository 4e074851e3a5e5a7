"""`coterie bench recovery --backlog`: what a long queue costs in memory and in recovery time.

The refill, the backup and the restore run the commands of the runbook, without other load.
"""

from __future__ import annotations

import random
import shutil
import subprocess
import sys
import time

import msgspec

from ...clients.cli.common import Failed
from ...nodes.local.cluster import LocalCluster
from ..harness.clusters import NODES, SETTLE_S, WAIT_S, largest_heap_bytes, restart
from ..harness.figures import MEBIBYTE

QUEUE = "backlog"
BATCH_MAX = 5_000


class Backlog(msgspec.Struct, frozen=True):
    """`heap_bytes` is that of the largest node. `restart_s` lasts from the start of all nodes until
    the first delivery, and `restore_s` until the directories of all nodes are written."""

    messages: int
    body_bytes: int
    durability: str
    heap_bytes: int
    restart_s: float
    refill_s: float
    backup_s: float
    backup_bytes: int
    restore_s: float


def measure_backlog(
    cluster: LocalCluster, messages: int, body_bytes: int, durability: str
) -> Backlog:
    endpoints = ("--endpoints", ",".join(cluster.endpoints))
    backup = cluster.data_dir / "bench.backup"

    def receive() -> None:
        with cluster.client(timeout=WAIT_S) as client:
            client.queue(QUEUE).get(timeout=WAIT_S).nack()

    def await_replication() -> None:
        run_command("member", "wait", "--timeout", str(WAIT_S), *endpoints)

    stored = fill(cluster, messages, body_bytes)
    time.sleep(SETTLE_S)
    heap_bytes = largest_heap_bytes(cluster)

    for index in range(NODES):
        cluster.kill(index)
    restart_s = restart(cluster, list(range(NODES)), receive)
    await_replication()

    follower = (cluster.leader() + 1) % NODES
    cluster.kill(follower)
    shutil.rmtree(cluster.data_dir / f"node{follower + 1}")
    refill_s = restart(cluster, [follower], await_replication)

    backup_s = run_command("snapshot", "save", str(backup), *endpoints)
    restored = cluster.data_dir / "restored"
    restore_s = run_command("snapshot", "restore", str(backup), "--data", str(restored))
    return Backlog(
        messages=stored,
        body_bytes=body_bytes,
        durability=durability,
        heap_bytes=heap_bytes,
        restart_s=round(restart_s, 2),
        refill_s=round(refill_s, 2),
        backup_s=round(backup_s, 2),
        backup_bytes=backup.stat().st_size,
        restore_s=round(restore_s, 2),
    )


def fill(cluster: LocalCluster, messages: int, body_bytes: int) -> int:
    """Put the messages, and return the length of the queue."""
    source = random.Random(1)
    batch = [source.randbytes(body_bytes) for _ in range(min(BATCH_MAX, MEBIBYTE // body_bytes))]
    with cluster.client(name="bench", timeout=WAIT_S) as client:
        queue = client.queue(QUEUE)
        for done in range(0, messages, len(batch)):
            queue.put_many(batch[: messages - done])
        return int(queue.qsize())


def run_command(*words: str) -> float:
    """Run a `coterie` command, and return the seconds that it took."""
    began = time.perf_counter()
    run = subprocess.run(
        [sys.executable, "-P", "-m", "coterie", *words], capture_output=True, text=True
    )
    if run.returncode:
        raise Failed(f"'coterie {words[0]} {words[1]}' failed: {run.stderr.strip()}")
    return time.perf_counter() - began


def describe_backlog(result: Backlog) -> str:
    return (
        f"{result.messages:,} messages of {result.body_bytes:,} bytes, {result.durability}\n"
        f"the largest heap: {result.heap_bytes / MEBIBYTE:.0f} MiB\n"
        f"from a restart of all nodes to the first delivery: {result.restart_s:.1f} s\n"
        f"refilling an empty disk: {result.refill_s:.1f} s\n"
        f"saving a backup of {result.backup_bytes / MEBIBYTE:,.0f} MiB: {result.backup_s:.1f} s\n"
        f"restoring it: {result.restore_s:.1f} s"
    )
