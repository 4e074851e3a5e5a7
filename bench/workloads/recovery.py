"""`coterie bench recovery`: disk usage and restart time after many operations and a SIGKILL."""

from __future__ import annotations

import asyncio
import sys
import time
from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor

import click
import msgspec

from ...clients.cli.streams import unescaped
from ...nodes.local.cluster import LocalCluster
from ..harness import options
from ..harness.clusters import (
    NODES,
    WAIT_S,
    Disk,
    caught_up,
    disk_of,
    poll_counters,
    restart,
    temporary_cluster,
)
from ..harness.figures import MEBIBYTE, report
from ..harness.loops import background
from .backlog import describe_backlog, measure_backlog

TASKS = 1_024


class Recovery(msgspec.Struct, frozen=True):
    """`one_s`: from the start of one node until it had caught up; `all_s`: from the start of all
    nodes until a client had taken a lock. `memory_bytes` are of each node after the load."""

    operations: int
    ops_per_s: float
    durability: str
    disks: list[Disk]
    memory_bytes: list[int]
    one_s: float
    all_s: float


async def load(cluster: LocalCluster, operations: int, progress: Callable[[int], None]) -> None:
    """Acquire and release uncontended locks."""
    left = operations

    async def one(task: int) -> None:
        nonlocal left
        lock = client.lock(f"bench/{task}")
        while left > 0:
            left -= 2
            await lock.acquire()
            await lock.release()

    async def show_progress() -> None:
        while True:
            progress(operations - left)
            await asyncio.sleep(1.0)

    async with (
        cluster.async_client(name="bench", timeout=WAIT_S) as client,
        background([show_progress()]),
    ):
        await asyncio.gather(*(one(task) for task in range(TASKS)))


def measure(
    cluster: LocalCluster, operations: int, durability: str, progress: Callable[[int], None]
) -> Recovery:
    """Load the cluster, then kill one node, then all of them."""
    began = time.perf_counter()
    asyncio.run(load(cluster, operations, progress))
    rate = operations / (time.perf_counter() - began)
    memory = poll_counters(cluster.endpoints).of_processes("memory_bytes")
    disks = [disk_of(cluster.data_dir / f"node{n + 1}") for n in range(NODES)]
    follower = (cluster.leader() + 1) % NODES
    cluster.kill(follower)
    one_s = restart(cluster, [follower], lambda: caught_up(cluster.endpoints, follower))
    with ThreadPoolExecutor(NODES) as pool:
        list(pool.map(cluster.kill, range(NODES)))

    def take() -> None:
        with cluster.client(timeout=WAIT_S) as client, client.lock("bench/after"):
            pass

    all_s = restart(cluster, list(range(NODES)), take)
    return Recovery(
        operations, round(rate, 1), durability, disks, memory, round(one_s, 3), round(all_s, 3)
    )


@click.command()
@options.integer("--operations", 5_000_000, 1, None, "Lock operations before the nodes are killed.")
@options.integer("--backlog", 0, 0, None, "Put this many messages instead of the lock operations.")
@options.integer("--body", 100, 1, MEBIBYTE, "Message size of the backlog in bytes.")
@options.durability
@options.as_json
def recovery(operations: int, backlog: int, body: int, durability: str, as_json: bool) -> None:
    """Time a temporary cluster's restart after a crash.

    The command starts its own cluster and runs many lock operations. It then kills and restarts the
    nodes, and shows how soon they serve again.

    With --backlog, it also times the refill of an empty disk, a backup and its restore. That needs
    about eight times the backlog's size under TMPDIR.
    """
    if backlog:
        with temporary_cluster(durability) as cluster:
            result = measure_backlog(cluster, backlog, body, durability)
        report(result, describe_backlog(result), as_json)
        return

    def progress(done: int) -> None:
        if not as_json and sys.stderr.isatty():
            click.echo(f"\r{done:,} of {operations:,} operations ", unescaped(sys.stderr), nl=False)

    with temporary_cluster(durability) as cluster:
        found = measure(cluster, operations, durability, progress)
    report(found, format_results(found), as_json)


def format_results(found: Recovery) -> str:
    lines = [f"{found.operations:,} operations at {found.ops_per_s:,.0f}/s, {found.durability}"]
    for number, (disk, memory) in enumerate(zip(found.disks, found.memory_bytes, strict=True), 1):
        lines.append(
            f"  node{number}: log {disk.log_bytes / MEBIBYTE:.1f} MiB in {disk.segments} segments, "
            f"{disk.snapshots} snapshots of {disk.snapshot_bytes / MEBIBYTE:.1f} MiB, "
            f"memory {memory / MEBIBYTE:.0f} MiB"
        )
    lines += [
        f"a node that was killed had caught up {found.one_s:.2f} s after its start",
        f"after all were killed a client had a lock {found.all_s:.2f} s after their start",
    ]
    return "\n".join(lines)
