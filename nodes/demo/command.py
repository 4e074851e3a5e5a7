"""`coterie demo`: runs the lock failover, deadlock, queue and cache demos on a real cluster.

Each demo checks its own guarantees. The command exits 0 only if all of them held.
"""

from __future__ import annotations

import asyncio
import contextlib
import sys
import time
from collections.abc import AsyncIterator, Iterator
from dataclasses import dataclass, field
from typing import TYPE_CHECKING, Any

import click

from ...clients.cli.streams import unescaped
from ..local.cluster import LocalCluster
from . import cache as demo_cache
from . import deadlock as demo_deadlock
from . import queue as demo_queue

if TYPE_CHECKING:
    from ...clients.aio import AsyncClient

LOCKS = ("orders", "invoices", "stock", "mail")
CLIENTS, TASKS_EACH = 4, 8
BEFORE_S, AFTER_S = 2.5, 2.5
HOLD_S = 0.005
GAP_MAX_S = 5.0
"""The longest acceptable time without a grant."""

PYTHON = """\
import coterie
with coterie.LocalCluster(nodes=3) as cluster, cluster.client() as c:
    with c.lock("orders/42") as grant:
        print("token", grant.token)
    cluster.kill(cluster.leader())
    with c.lock("orders/42") as grant:
        print("token", grant.token, "granted without that leader")
    with c.transaction() as t: t.lock_all(["left", "right"])
    c.queue("mail").put(b"hello")
    c.cache("prices", near=100)["apple"] = b"1.00"
"""


@dataclass
class LockSeen:
    """One lock's current holder, last token and number of grants."""

    holder: str = ""
    token: int = 0
    grants: int = 0


@dataclass
class LockRun:
    """Observations of the lock demo. Times are monotonic."""

    locks: dict[str, LockSeen] = field(default_factory=lambda: {n: LockSeen() for n in LOCKS})
    overlaps: int = 0
    not_rising: int = 0
    errors: list[str] = field(default_factory=list)
    killed_at: float = 0.0
    granted_at: float = 0.0
    gap_s: float = 0.0
    """The longest time without any grant since the leader was killed."""
    succeeded: bool = False
    resumed: asyncio.Event = field(default_factory=asyncio.Event)
    """Set by the first grant under the new leader."""
    headline: str = "three nodes start …"

    @property
    def grants(self) -> int:
        return sum(lock.grants for lock in self.locks.values())

    def enter(self, name: str, who: str, token: int) -> None:
        """Record a grant to `who`."""
        seen, now = self.locks[name], time.monotonic()
        self.overlaps += bool(seen.holder)
        self.not_rising += token <= seen.token
        if self.killed_at:
            self.gap_s = max(self.gap_s, now - max(self.granted_at, self.killed_at))
        if self.succeeded:
            self.resumed.set()
        self.granted_at = now
        seen.holder, seen.token, seen.grants = who, token, seen.grants + 1

    def leave(self, name: str) -> None:
        self.locks[name].holder = ""

    def guarantees(self) -> dict[str, bool]:
        """Each guarantee and whether it held."""
        resumed = self.resumed.is_set() and self.gap_s < GAP_MAX_S
        return {
            "no lock ever had two holders": self.overlaps == 0,
            "the tokens of each lock rise strictly": self.not_rising == 0,
            f"grants resumed within {GAP_MAX_S:g} s": resumed,
            "no client saw an error": not self.errors,
            "every lock was granted repeatedly": all(
                lock.grants > 1 for lock in self.locks.values()
            ),
        }


class Table:
    """The live table: repainted in place on a terminal, otherwise printed as periodic lines."""

    def __init__(self, run: LockRun) -> None:
        self._run = run
        self._terminal = sys.stdout.isatty()
        self._lines = 0
        self._began = time.monotonic()

    async def run(self) -> None:
        """Paint until cancelled."""
        while True:
            self.paint()
            await asyncio.sleep(0.1 if self._terminal else 0.5)

    def paint(self) -> None:
        run, elapsed = self._run, time.monotonic() - self._began
        if not self._terminal:
            counted = f"{run.grants:6} grants  {run.overlaps} overlaps"
            click.echo(f"{elapsed:5.1f} s  {counted}  {run.headline}")
            return
        lines = [
            f"{elapsed:5.1f} s  {run.headline}",
            "",
            f"  {'LOCK':10}{'HELD BY':12}{'TOKEN':>10}{'GRANTS':>10}",
        ]
        for name, lock in run.locks.items():
            lines.append(f"  {name:10}{lock.holder:12}{lock.token:>10}{lock.grants:>10}")
        lines += ["", f"  overlaps {run.overlaps}   tokens out of order {run.not_rising}"]
        up = f"\x1b[{self._lines}A" if self._lines else ""
        click.echo(up + "\n".join(f"\x1b[2K{line}" for line in lines), unescaped(sys.stdout))
        self._lines = len(lines)


async def contend(run: LockRun, client: AsyncClient, name: str, who: str) -> None:
    """Take and release a lock until cancelled."""
    lock = client.lock(name)
    while True:
        try:
            async with lock as grant:
                run.enter(name, who, grant.token)
                try:
                    await asyncio.sleep(HOLD_S)
                finally:
                    run.leave(name)
        except Exception as error:
            run.errors.append(f"{who}: {error!r}")
            return


@contextlib.asynccontextmanager
async def contenders(run: LockRun, cluster: LocalCluster, timeout_s: float) -> AsyncIterator[None]:
    """Run 32 tasks on 4 clients, 8 per lock. Calls and sessions survive `timeout_s` without a
    leader."""
    async with contextlib.AsyncExitStack() as stack:
        tasks: list[asyncio.Task[Any]] = []
        for number in range(CLIENTS):
            name = f"demo{number + 1}"
            client = cluster.async_client(name=name, timeout=timeout_s, session_ttl=2 * timeout_s)
            await stack.enter_async_context(client)
            for task in range(TASKS_EACH):
                lock = LOCKS[task % len(LOCKS)]
                tasks.append(asyncio.create_task(contend(run, client, lock, f"{name}.{task + 1}")))
        try:
            yield
        finally:
            for running in tasks:
                running.cancel()
            await asyncio.gather(*tasks, return_exceptions=True)


async def play(run: LockRun, cluster: LocalCluster) -> None:
    """Contend for the locks, kill the leader, wait for grants to resume, and restart the node."""
    async with contenders(run, cluster, GAP_MAX_S):
        run.headline = (
            f"{CLIENTS * TASKS_EACH} clients want {len(LOCKS)} locks; each holds one 5 ms"
        )
        await asyncio.sleep(BEFORE_S)
        leader = await asyncio.to_thread(cluster.leader)
        run.headline = f"kill -9 of node{leader + 1}, the leader"
        run.killed_at = time.monotonic()
        await asyncio.to_thread(cluster.kill, leader)
        successor = await asyncio.to_thread(cluster.leader)
        run.succeeded = True
        with contextlib.suppress(TimeoutError):
            await asyncio.wait_for(run.resumed.wait(), GAP_MAX_S)
        await asyncio.sleep(AFTER_S / 2)
        run.headline = (
            f"node{successor + 1} leads; grants paused for {run.gap_s * 1000:.0f} ms; "
            f"node{leader + 1} starts again"
        )
        await asyncio.to_thread(cluster.restart, leader)
        await asyncio.sleep(AFTER_S / 2)


async def perform(run: LockRun, cluster: LocalCluster) -> None:
    """Run the lock demo with its live table."""
    table = Table(run)
    painting = asyncio.create_task(table.run())
    try:
        await play(run, cluster)
    finally:
        painting.cancel()
        with contextlib.suppress(asyncio.CancelledError):
            await painting
        table.paint()


def verdict(run: LockRun, guarantees: dict[str, bool], errors: list[str]) -> list[str]:
    """The final report."""
    lines = [
        "",
        f"the longest time without a grant since the kill: {run.gap_s * 1000:.0f} ms",
        f"{run.grants} grants, {run.overlaps} overlaps; last tokens: "
        + ", ".join(f"{name} {lock.token}" for name, lock in run.locks.items()),
    ]
    for guarantee, held in guarantees.items():
        lines.append(f"  {'kept  ' if held else 'BROKEN'}  {guarantee}")
    lines += [f"  {error}" for error in errors[:5]]
    return lines


@contextlib.contextmanager
def _noting_error(demo: str, errors: list[str]) -> Iterator[None]:
    try:
        yield
    except Exception as error:
        errors.append(f"{demo}: {error!r}")
        click.echo(f"  {error!r}")


@click.command()
def demo() -> None:
    """Demonstrate leader failover under lock contention, deadlock detection, message redelivery
    after a worker crash, and near-cache invalidation. The demo starts its own temporary cluster.

    Exits 0 if every guarantee held.
    """
    run, deadlock_run = LockRun(), demo_deadlock.DeadlockRun()
    queue_run, cache_run = demo_queue.QueueRun(), demo_cache.CacheRun()
    click.echo("Three node processes in a temporary directory, their logs on disk.\n")
    with LocalCluster(3) as cluster:
        asyncio.run(perform(run, cluster))
        asyncio.run(demo_deadlock.play(deadlock_run, cluster))
        with _noting_error("the queue", queue_run.errors):
            demo_queue.play(queue_run, cluster)
        with _noting_error("the cache", cache_run.errors):
            demo_cache.play(cache_run, cluster)
    guarantees: dict[str, bool] = {}
    for part in (run, deadlock_run, queue_run, cache_run):
        guarantees |= part.guarantees()
    errors = [*run.errors, *queue_run.errors, *cache_run.stale, *cache_run.errors]
    click.echo("\n".join(verdict(run, guarantees, errors)))
    click.echo("\nThe same in ten lines:\n\n" + PYTHON)
    if not all(guarantees.values()):
        sys.exit(1)
