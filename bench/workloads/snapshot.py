"""`coterie bench snapshot`: the effect of a large snapshot on client latency.

Held locks make up the state, and log growth triggers the snapshot. A probe process measures latency
while it is written, and while it is sent to a wiped follower.
"""

from __future__ import annotations

import asyncio
import shutil
import sys
import threading
import time
from bisect import bisect_left
from collections.abc import Callable
from contextlib import AsyncExitStack

import click
import msgspec

from ...clients.aio import AsyncClient
from ...clients.errors import Unavailable
from ...clients.locks.lock import AsyncLock
from ...nodes.local.cluster import LocalCluster
from ...nodes.monitoring.counters import BOUNDS_S
from ..harness import options
from ..harness.clusters import NODES, Counters, caught_up, poll_counters, sizes, temporary_cluster
from ..harness.figures import MEBIBYTE, milliseconds, report
from ..harness.loops import Load
from ..harness.processes import Worker
from . import probe

SESSION_LOCKS = 50_000
"""A session holds 100,000 locks at most."""

TASKS_EACH = 128
RECORD_BYTES = 20
"""Snapshot bytes per lock, excluding its name."""

SESSION_TTL_S = 60.0
TIMEOUT_S = 60.0
WAIT_S = 300.0
CHURN_RATE, CHURN_TASKS = 5_000.0, 64
"""Operations per second, and tasks, that make the log long enough for the next snapshot."""

POLL_S = 0.01

LONG = bisect_left(BOUNDS_S, 0.02) + 1
"""The first bucket of turns longer than 20 ms."""


class Phase(msgspec.Struct, frozen=True):
    """The probe's results during one phase."""

    seconds: float
    operations: int
    p99_ms: float
    max_ms: float


class Cost(msgspec.Struct, frozen=True):
    """Lists are per node. `turn_ms_before` is the longest turn before the snapshot, `turn_ms_max`
    overall. `long_turns` (over 20 ms) and `leader_changes` count from the snapshot on."""

    durability: str
    locks: int
    snapshot_bytes: int
    before: Phase
    snapshot: Phase
    filling: Phase
    filled_s: float
    turn_ms_before: list[float]
    turn_ms_max: list[float]
    long_turns: list[int]
    leader_changes: int
    memory_bytes: list[int]


class Holders:
    """Sessions that hold more and more locks with long names."""

    def __init__(self, clients: list[AsyncClient], name_bytes: int) -> None:
        self._clients = clients
        self._name_bytes = name_bytes
        self._locks: list[AsyncLock] = []

    def __len__(self) -> int:
        return len(self._locks)

    async def take(self, count: int) -> None:
        """Acquire locks until `count` are held."""

        async def one(client: AsyncClient) -> None:
            while len(self._locks) < count:
                lock = client.lock(self._name("state", len(self._locks)))
                self._locks.append(lock)
                await lock.acquire()

        await asyncio.gather(*(one(client) for client in self._clients for _ in range(TASKS_EACH)))

    async def churn(self, until: Callable[[], bool]) -> None:
        """Grow the log at a steady rate without growing the state."""
        done, began = 0, time.monotonic()

        async def one(client: AsyncClient, task: int) -> None:
            nonlocal done
            lock = client.lock(self._name("churn", task))
            while not until():
                if done > (time.monotonic() - began) * CHURN_RATE:
                    await asyncio.sleep(0.005)
                    continue
                done += 2
                await lock.acquire()
                await lock.release()

        await asyncio.gather(*(one(self._clients[0], task) for task in range(CHURN_TASKS)))

    def _name(self, kind: str, number: int) -> str:
        return f"{kind}/{number:012}/".ljust(self._name_bytes, "x")


class Snapshots:
    """Watches the nodes' files to time their large snapshots, within a `with` block."""

    def __init__(self, cluster: LocalCluster, least_bytes: int) -> None:
        self._directories = [cluster.data_dir / f"node{n + 1}" / "snapshots" for n in range(NODES)]
        self._least = least_bytes
        self._ended = threading.Event()
        self._thread = threading.Thread(target=self._watch)
        self.since = [0.0] * NODES
        """When each node last began one."""
        self.times: list[tuple[float, float]] = []
        """(start, end) of each snapshot."""
        self.finished = [False] * NODES
        self.bytes = 0

    def __enter__(self) -> Snapshots:
        self._thread.start()
        return self

    def __exit__(self, *_: object) -> None:
        self._ended.set()
        self._thread.join()

    def _watch(self) -> None:
        while not self._ended.wait(POLL_S):
            for node in range(NODES):
                self._poll(node, time.monotonic())

    def _poll(self, node: int, now: float) -> None:
        writing = bool(sizes(self._directories[node], ".unfinished"))
        if writing and not self.since[node]:
            self.since[node] = now
        elif not writing and self.since[node]:
            largest = max(sizes(self._directories[node], ".snapshot"), default=0)
            if largest >= self._least:
                self.times.append((self.since[node], now))
                self.finished[node] = True
                self.bytes = max(self.bytes, largest)
            self.since[node] = 0.0


def long_turns(before: Counters, after: Counters) -> list[int]:
    """Count each node's turns over 20 ms since `before`, or since the node restarted."""

    def by_pid(counters: Counters) -> dict[int, int]:
        processes = [node["process"] for node in counters.nodes.values()]
        return {process["pid"]: sum(process["turn"]["buckets"][LONG:]) for process in processes}

    earlier = by_pid(before)
    return [count - earlier.get(pid, 0) for pid, count in by_pid(after).items()]


async def measure(
    cluster: LocalCluster,
    state_bytes: int,
    name_bytes: int,
    probe_load: Load,
    durability: str,
    progress: Callable[[str], None],
) -> Cost:
    """Build the state, wait for a snapshot under load, then wipe and restore a follower."""
    goal = state_bytes // (name_bytes + RECORD_BYTES) + 1
    async with AsyncExitStack() as stack:
        clients = [
            await stack.enter_async_context(
                cluster.async_client(name="h", session_ttl=SESSION_TTL_S, timeout=TIMEOUT_S)
            )
            for _ in range(goal // SESSION_LOCKS + 1)
        ]
        holders = Holders(clients, name_bytes)
        progress(f"{goal:,} locks of {name_bytes} bytes")
        await holders.take(goal)
        for node in range(NODES):
            await asyncio.to_thread(caught_up, cluster.endpoints, node)
        prober = stack.enter_context(Worker(probe.run, probe_load))
        prober.expect("ready")
        snapshots = stack.enter_context(Snapshots(cluster, state_bytes))
        progress("waiting for the next snapshot")
        began = time.monotonic()
        before = await asyncio.to_thread(poll_counters, cluster.endpoints)
        deadline = began + WAIT_S
        await holders.churn(lambda: all(snapshots.finished) or time.monotonic() > deadline)
        if not all(snapshots.finished):
            raise Unavailable(f"no snapshot of {state_bytes:,} bytes within {WAIT_S:g} s")
        progress("restoring a wiped follower")
        wiped_at, filled_at = await asyncio.to_thread(wipe, cluster)
        after = await asyncio.to_thread(poll_counters, cluster.endpoints)
        samples = await asyncio.to_thread(prober.finish)
    first = min(start for start, _ in snapshots.times)
    last = max(end for _, end in snapshots.times)
    return Cost(
        durability=durability,
        locks=len(holders),
        snapshot_bytes=snapshots.bytes,
        before=phase(samples, began, first),
        snapshot=phase(samples, first, last),
        filling=phase(samples, wiped_at, filled_at),
        filled_s=round(filled_at - wiped_at, 2),
        turn_ms_before=[turn["ms_max"] for turn in before.of_processes("turn")],
        turn_ms_max=[turn["ms_max"] for turn in after.of_processes("turn")],
        long_turns=long_turns(before, after),
        leader_changes=after.elections_since(before),
        memory_bytes=after.of_processes("memory_bytes"),
    )


def wipe(cluster: LocalCluster) -> tuple[float, float]:
    """Kill a follower, remove its data, start it: when it started and when it had caught up."""
    follower = (cluster.leader() + 1) % NODES
    cluster.kill(follower)
    shutil.rmtree(cluster.data_dir / f"node{follower + 1}")
    began = time.monotonic()
    cluster.restart(follower)
    caught_up(cluster.endpoints, follower)
    return began, time.monotonic()


def phase(samples: probe.Samples, start: float, end: float) -> Phase:
    """Summarize the operations that overlap the interval."""
    found = sorted(took for ended, took in samples if ended >= start and ended - took <= end)
    return Phase(
        round(end - start, 2), len(found), milliseconds(found, 0.99), milliseconds(found, 1)
    )


@click.command()
@options.integer("--state-mib", 100, 1, None, "Size of the state.")
@options.integer("--name-bytes", 240, 24, 255, "Length of lock names; shorter means more locks.")
@options.integer("--tasks", 128, 1, 10_000, "Concurrent tasks that measure latency.")
@options.real("--rate", 1_000.0, 1, None, "Total operations per second of those tasks.")
@options.durability
@options.as_json
def snapshot(
    state_mib: int, name_bytes: int, tasks: int, rate: float, durability: str, as_json: bool
) -> None:
    """Show how writing and transferring a large snapshot affect client latency."""

    def progress(text: str) -> None:
        if not as_json and sys.stderr.isatty():
            click.echo(f"… {text}", err=True)

    with temporary_cluster(durability) as cluster:
        load = Load(endpoints=cluster.endpoints, seconds=0, tasks=tasks, rate=rate)
        state_bytes = state_mib * MEBIBYTE
        found = asyncio.run(measure(cluster, state_bytes, name_bytes, load, durability, progress))
    report(found, format_results(found), as_json)


def format_results(found: Cost) -> str:
    def row(name: str, phase: Phase) -> str:
        return (
            f"  {name:<26}{phase.seconds:>8.2f} s {phase.operations:>9,} operations   "
            f"p99 {phase.p99_ms:>8.2f} ms   max {phase.max_ms:>8.2f} ms"
        )

    longest, before = max(found.turn_ms_max), max(found.turn_ms_before)
    memory = " ".join(f"{size / MEBIBYTE:.0f}" for size in found.memory_bytes)
    return "\n".join(
        [
            f"a snapshot of {found.snapshot_bytes / MEBIBYTE:.1f} MiB, {found.locks:,} locks held, "
            f"{found.durability}; client latency:",
            row("before", found.before),
            row("while it was written", found.snapshot),
            row("while it was transferred", found.filling),
            f"longest turn {longest:.1f} ms (before the snapshot {before:.1f} ms), after that "
            f"{sum(found.long_turns)} longer than 20 ms, {found.leader_changes} leader changes, "
            f"memory {memory} MiB",
            f"a follower that was wiped had caught up {found.filled_s:.2f} s after its start",
        ]
    )
