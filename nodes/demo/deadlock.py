"""Deadlock demo: two transactions take two locks in opposite order.

The younger must be aborted at once and receive the cycle; the other must get both locks.
"""

from __future__ import annotations

import asyncio
import time
from dataclasses import dataclass, field
from typing import TYPE_CHECKING

import click

from ...clients.errors import Deadlock
from ..local.cluster import LocalCluster

if TYPE_CHECKING:
    from ...clients.aio import AsyncClient

AT_ONCE_S = 2.0
WAIT_S = 10.0


@dataclass
class DeadlockRun:
    """Observations of the two transactions."""

    ids: list[int] = field(default_factory=list)
    victims: list[int] = field(default_factory=list)
    resumed: list[int] = field(default_factory=list)
    cycle: list[tuple[int, int, str]] = field(default_factory=list)
    detected_s: float = 0.0
    left: int = 0
    """Edges left in the wait-for graph at the end."""

    def guarantees(self) -> dict[str, bool]:
        """Each guarantee and whether it held."""
        one_each = len(self.victims) == len(self.resumed) == 1
        return {
            "a deadlock aborts the younger transaction at once": one_each
            and self.victims == [max(self.ids)]
            and self.detected_s < AT_ONCE_S,
            "the victim receives the cycle": {edge[0] for edge in self.cycle} == set(self.ids),
            "the other has both its locks, and nobody waits": one_each and self.left == 0,
        }


async def take_both(
    seen: DeadlockRun, client: AsyncClient, names: tuple[str, str], meet: asyncio.Barrier
) -> None:
    """Take one lock, wait for the other transaction, then request its lock."""
    requested_at = 0.0
    try:
        async with client.transaction() as transaction:
            seen.ids.append(transaction.id)
            await transaction.lock(names[0])
            await meet.wait()
            requested_at = time.monotonic()
            await transaction.lock(names[1], timeout=WAIT_S)
            seen.resumed.append(transaction.id)
    except Deadlock as deadlock:
        seen.victims.append(transaction.id)
        seen.cycle = deadlock.cycle
        seen.detected_s = time.monotonic() - requested_at


async def play(seen: DeadlockRun, cluster: LocalCluster) -> None:
    """Let two transactions take two locks in opposite order, and draw what happens."""
    click.echo("\nTwo transactions: one takes left, then right; the other right, then left.")
    async with (
        cluster.async_client(name="demo-one") as one,
        cluster.async_client(name="demo-two") as two,
    ):
        meet = asyncio.Barrier(2)
        await asyncio.gather(
            take_both(seen, one, ("left", "right"), meet),
            take_both(seen, two, ("right", "left"), meet),
        )
        seen.left = len(await one.wait_graph())
    for line in describe(seen):
        click.echo(line)


def describe(seen: DeadlockRun) -> list[str]:
    """The cycle and the outcome as text."""
    lines = [
        f"  transaction {waiter} --waits for {name}, held by--> transaction {holder}"
        for waiter, holder, name in seen.cycle
    ]
    lines += [
        f"  transaction {victim} got Deadlock after {seen.detected_s * 1000:.0f} ms; locks released"
        for victim in seen.victims
    ]
    return lines + [f"  transaction {other} has both" for other in seen.resumed]
