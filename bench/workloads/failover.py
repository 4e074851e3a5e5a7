"""`coterie bench failover`: how long clients stall when the leader dies.

The gap is the longest time between two completed operations, from the kill until the killed node
has caught up. Election time is shown separately. All tasks use the group whose leader is killed.
"""

from __future__ import annotations

import asyncio
import itertools
import time
from collections.abc import Callable, Sequence
from statistics import median
from typing import Literal, TypeAlias

import click
import msgspec

from ...clients.aio import AsyncClient
from ...clients.cli.common import NoQuorum
from ...clients.core.cache.plugin import partition_key
from ...nodes.admin.administration import Administration
from ...nodes.admin.probe import NodeProbe, located
from ...nodes.local.cluster import LocalCluster
from ...protocols.placement.ring import partition_of
from ...protocols.plugin import CONTROL, GroupId
from ...protocols.session.messages import Locate
from ..harness import options
from ..harness.clusters import NODES, WAIT_S, await_free_vote, caught_up, temporary_cluster
from ..harness.figures import report
from ..harness.loops import Operation, background
from .idle_caches import idle_caches

POLL_S = 0.002
"""Polling interval for the new leader."""

Workload: TypeAlias = Literal["lock", "queue", "cache"]
CACHE = "bench"

HEAD = ("kill", "node", "longest gap", "began after", "of one task", "new leader", "caught up")


class Kill(msgspec.Struct, frozen=True):
    """The cost of one kill.

    - `gap_ms`: longest stall of all tasks, beginning `gap_at_ms` after the signal.
    - `task_gap_ms`: longest stall of a single task.
    - `leader_ms`: from the signal until there was a new leader.
    - `caught_up_s`: from the node's restart until it had caught up.
    """

    node: str
    gap_ms: float
    gap_at_ms: float
    task_gap_ms: float
    leader_ms: float
    caught_up_s: float


class Gaps:
    """The longest times between completed operations, of all tasks together and of each alone."""

    def __init__(self, tasks: int, now: float) -> None:
        self.done = [0] * tasks
        """Completed operations by task."""
        self._last = [now] * tasks
        self._last_of_all = now
        self._longest = self._longest_of_all = self.began = 0.0
        """`began`: when the longest gap of all began."""

    def completed(self, task: int, now: float) -> None:
        self._longest = max(self._longest, now - self._last[task])
        if now - self._last_of_all > self._longest_of_all:
            self._longest_of_all, self.began = now - self._last_of_all, self._last_of_all
        self._last[task] = self._last_of_all = now
        self.done[task] += 1

    def take(self, now: float) -> tuple[float, float]:
        """Return and reset the longest overall and per-task gaps, including ongoing ones."""
        found = (
            max(self._longest_of_all, now - self._last_of_all),
            max(self._longest, now - min(self._last)),
        )
        self._longest = self._longest_of_all = 0.0
        return found


def steps(workload: Workload, client: AsyncClient, name: str) -> tuple[Operation, Operation]:
    """Return the two operations that a task alternates."""
    if workload == "lock":
        lock = client.lock(name)
        return lock.acquire, lock.release
    if workload == "cache":
        cache = client.cache(CACHE)
        return (lambda: cache.set(name, b"x")), (lambda: cache.get(name))
    queue = client.queue(name)

    async def take() -> None:
        await (await queue.get()).ack()

    return (lambda: queue.put(b"x")), take


async def operate(both: tuple[Operation, Operation], task: int, gaps: Gaps) -> None:
    """Repeat two steps until cancelled."""
    while True:
        for step in both:
            await step()
            gaps.completed(task, time.perf_counter())


def named(workload: Workload, tasks: int, partitions: int) -> list[str]:
    """Pick one name per task in the group whose leader is killed."""
    names = (f"bench/{number}" for number in itertools.count())
    if workload != "lock":
        prefix = partition_key((CACHE, "")) if workload == "cache" else ""
        names = (name for name in names if partition_of(prefix + name, partitions) == 1)
    return list(itertools.islice(names, tasks))


class Failover:
    """Repeatedly kills the leader of a cluster under load."""

    def __init__(
        self,
        cluster: LocalCluster,
        group: GroupId,
        signal: str,
        gaps: Gaps,
        check_load: Callable[[], None],
    ) -> None:
        self._group = group
        self._check_load = check_load
        self._cluster = cluster
        self._end = {"KILL": cluster.kill, "TERM": cluster.stop}[signal]
        self._gaps = gaps

    async def kill(self) -> Kill:
        """Kill the leader and restart it once every task has made progress."""
        cluster, gaps = self._cluster, self._gaps
        await self._await_progress()  # first, because the leader may change meanwhile
        leader = await asyncio.to_thread(cluster.leader, self._group)
        gaps.take(time.perf_counter())
        began = time.perf_counter()
        watching = asyncio.create_task(asyncio.to_thread(self._await_leader, leader))
        await asyncio.to_thread(self._end, leader)
        leader_s = await watching - began
        await self._await_progress()
        restarted = time.perf_counter()
        await asyncio.to_thread(cluster.restart, leader)
        await asyncio.to_thread(caught_up, cluster.endpoints, leader)
        caught_up_s = time.perf_counter() - restarted
        # Or the next kill would measure this node's grace period, and not a failover.
        await asyncio.to_thread(await_free_vote, cluster.endpoints[leader])
        gap_s, task_gap_s = gaps.take(time.perf_counter())
        return Kill(
            f"node{leader + 1}",
            round(gap_s * 1000, 1),
            round((gaps.began - began) * 1000, 1),
            round(task_gap_s * 1000, 1),
            round(leader_s * 1000, 1),
            round(caught_up_s, 3),
        )

    async def _await_progress(self) -> None:
        """Wait until every task has completed an acquire and a release begun after now."""
        goals = [done + 3 for done in self._gaps.done]
        deadline = time.perf_counter() + WAIT_S
        while any(done < goal for done, goal in zip(self._gaps.done, goals, strict=True)):
            self._check_load()
            if time.perf_counter() > deadline:
                raise NoQuorum(f"the clients made no progress for {WAIT_S:g} s after a kill")
            await asyncio.sleep(0.005)

    def _await_leader(self, killed: int) -> float:
        """Wait for a new leader and return the `time.perf_counter` value."""
        endpoints = list(self._cluster.endpoints)
        del endpoints[killed]
        deadline = time.perf_counter() + WAIT_S
        with NodeProbe() as probe:
            while time.perf_counter() < deadline:
                responses = located(probe.request(endpoints, Locate())).values()
                if any(led[0] == self._group for one in responses for led in one.led):
                    return time.perf_counter()
                time.sleep(POLL_S)
        raise NoQuorum(f"no node leads for {WAIT_S:g} s after a kill")


async def measure(
    cluster: LocalCluster,
    workload: Workload,
    tasks: int,
    kills: int,
    signal: str,
    prepare: Callable[[], None],
    progress: Callable[[int, Kill], None],
) -> list[Kill]:
    """Run all kills under load, calling `prepare` before each and `progress` after it."""
    group = CONTROL if workload == "lock" else 1
    await asyncio.to_thread(cluster.leader, group)  # Partitions bootstrap after group 0.
    with Administration(cluster.endpoints) as administration:
        names = named(workload, tasks, administration.ring().partitions)
    gaps = Gaps(tasks, time.perf_counter())
    found = []
    async with cluster.async_client(name="bench", timeout=WAIT_S) as client:
        load = (operate(steps(workload, client, name), n, gaps) for n, name in enumerate(names))
        async with background(load) as check_load:
            failover = Failover(cluster, group, signal, gaps, check_load)
            for number in range(1, kills + 1):
                await asyncio.to_thread(prepare)
                found.append(await failover.kill())
                progress(number, found[-1])
    return found


@click.command()
@options.integer("--kills", 20, 1, 10_000, "Number of kills.")
@options.choice("--signal", "KILL", ["KILL", "TERM"], "TERM lets the leader hand over first.")
@options.choice(
    "--workload",
    "lock",
    ["lock", "queue", "cache"],
    "Tasks acquire and release, put and ack, or set and get.",
)
@options.integer("--tasks", 16, 1, 10_000, "Concurrent tasks.")
@options.integer(
    "--idle-near-caches", 0, 0, 10_000, "Further clients, which read once before each kill."
)
@options.durability
@options.one_leader
@options.as_json
def failover(
    kills: int,
    signal: str,
    workload: Workload,
    tasks: int,
    idle_near_caches: int,
    durability: str,
    as_json: bool,
) -> None:
    """Kill a temporary cluster's leader repeatedly and show how long clients stall.

    With the queue or cache workload, it kills the leader of the partition that the tasks use.
    """

    def progress(number: int, kill: Kill) -> None:
        if not as_json:
            cells = (
                number, kill.node, f"{kill.gap_ms:,.0f} ms", f"{kill.gap_at_ms:,.0f} ms",
                f"{kill.task_gap_ms:,.0f} ms", f"{kill.leader_ms:,.0f} ms",
                f"{kill.caught_up_s:.1f} s",
            )  # fmt: skip
            click.echo(row(cells))

    if not as_json:
        click.echo(row(HEAD))
    with (
        temporary_cluster(durability) as cluster,
        idle_caches(cluster.endpoints, idle_near_caches) as read,
    ):
        found = asyncio.run(measure(cluster, workload, tasks, kills, signal, read, progress))
    figures = {}
    for name in Kill.__struct_fields__[1:]:
        values = [getattr(kill, name) for kill in found]
        figures[name] = {"median": round(median(values), 3), "max": max(values)}
    gap, leader = figures["gap_ms"], figures["leader_ms"]
    text = (
        f"\nlongest gap: median {gap['median']:,.0f} ms, max {gap['max']:,.0f} ms; a new leader "
        f"after: median {leader['median']:,.0f} ms, max {leader['max']:,.0f} ms\n"
        f"{kills} SIG{signal} to the leader of {NODES} nodes, {tasks} tasks ({workload}), "
        f"{durability}"
    )
    if idle_near_caches:
        text += f", {idle_near_caches:,} idle near caches"
    head = {"signal": signal, "workload": workload, "tasks": tasks, "nodes": NODES}
    head["idle_near_caches"] = idle_near_caches
    report({**head, "durability": durability, **figures, "kills": found}, text, as_json)


def row(cells: Sequence[object]) -> str:
    return "  ".join(str(cell).rjust(len(head)) for cell, head in zip(cells, HEAD, strict=True))
