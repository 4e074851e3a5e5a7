"""The worker of `coterie bench lock` and `coterie bench transactions`."""

from __future__ import annotations

from collections.abc import Awaitable

from ...clients.aio import AsyncClient
from ..harness.loops import Load, Operation, measure
from ..harness.worker import Parent


class LockLoad(Load, frozen=True, kw_only=True):
    names: int = 0
    """Locks shared by all tasks; 0 for one per task."""
    locks: int = 0
    """Locks per transaction, taken together or `by_one`; 0 for no transactions."""
    by_one: bool = False


def lock_operation(client: AsyncClient, number: int) -> Operation:
    """Alternately acquire and release an uncontended lock."""
    lock = client.lock(f"bench/{number}")
    held = False

    def operation() -> Awaitable[object]:
        nonlocal held
        held = not held
        return lock.acquire() if held else lock.release()

    return operation


def handover_operation(client: AsyncClient, number: int) -> Operation:
    """Acquire and release as one operation: stopping in between would block the other tasks."""
    lock = client.lock(f"bench/{number}")

    async def operation() -> None:
        await lock.acquire()
        await lock.release()

    return operation


def transaction_operation(client: AsyncClient, number: int, locks: int, by_one: bool) -> Operation:
    names = [f"bench/{number}/{place}" for place in range(locks)]

    async def operation() -> None:
        async with client.transaction() as transaction:
            if by_one:
                for name in names:
                    await transaction.lock(name)
            else:
                await transaction.lock_all(names)

    return operation


def operation_of(load: LockLoad, client: AsyncClient, number: int) -> Operation:
    if load.locks:
        return transaction_operation(client, number, load.locks, load.by_one)
    if load.names:
        return handover_operation(client, number % load.names)
    return lock_operation(client, number)


async def run(load: LockLoad, parent: Parent) -> bytes:
    async with AsyncClient(load.endpoints, name="bench") as client:
        return await measure([operation_of(load, client, n) for n in load.numbers], load, parent)
