"""Transactions that take locks in random order, which causes deadlocks.

A waiting transaction relies on no lock, since it may already be a victim. When it resumes it holds
everything it was granted. A victim holds nothing.
"""

from __future__ import annotations

from functools import partial

from .....clients.errors import Deadlock, Timeout
from .....clients.locks.grant import Grant
from .....clients.locks.transaction import AsyncTransaction
from ..checkers.locks import Hold
from .process import Process

NAMES = ("x", "y", "z")


def start(process: Process) -> None:
    for _ in range(2 if process.scenario.drawn.detection else 0):
        process.repeat(lambda: run(process))


async def run(process: Process) -> None:
    await process.client.run(partial(_transact, process), attempts=3)


def draw_timeout(process: Process) -> float | None:
    return 2 * process.random.random() if process.chance(0.2) else None


async def _transact(process: Process, transaction: AsyncTransaction) -> None:
    checker, gave_up = process.checkers.locks, False
    grants: dict[str, Grant] = {}
    holds: dict[tuple[str, int], Hold] = {}
    try:
        for _ in range(process.random.randint(1, 5)):
            if process.finishing or any(grant.lost for grant in grants.values()):
                break
            for hold in holds.values():
                hold.suspended = True
            granted = await process.impatiently(_lock(process, transaction, grants), 0.15)
            gave_up |= not granted
            grants |= {grant.name: grant for grant in granted or ()}
            # After a cancellation, only the next response shows whether it was a victim.
            if granted is not None and not any(grant.lost for grant in grants.values()):
                for grant in grants.values():
                    hold = holds.setdefault((grant.name, grant.token), Hold.of(process, grant))
                    hold.suspended = False
                    checker.granted(hold)
                await process.rest()
    except Deadlock as error:
        process.reach("deadlock_victim")
        # The cycle may have gone to the wait that was given up.
        if (error.cycle or not gave_up) and checker.victim(transaction.id, error.cycle):
            process.reach("deadlock_through_nesting")
        raise
    finally:
        for hold in holds.values():
            hold.ended = True
    if process.chance(0.3):
        await transaction.abort()


async def _lock(
    process: Process, transaction: AsyncTransaction, held: dict[str, Grant]
) -> list[Grant]:
    """Take one or two more locks, or upgrade one."""
    missing = [name for name in NAMES if name not in held]
    shared, timeout = process.chance(0.4), draw_timeout(process)
    try:
        if len(missing) > 1 and process.chance(0.3):
            names = process.random.sample(missing, 2)
            return await transaction.lock_all(names, shared=shared, timeout=timeout)
        name = process.random.choice([*NAMES, *missing])
        return [await transaction.lock(name, shared=shared, timeout=timeout)]
    except Timeout:
        return []
