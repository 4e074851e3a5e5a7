"""The load process for locks and transactions. Its output is latencies as raw doubles."""

from __future__ import annotations

import asyncio
import time
from collections.abc import Awaitable, Callable, Sequence
from typing import Protocol

import msgspec

from ...clients.aio import AsyncClient
from ..figures import Recorder, loop_closed, loop_paced
from ..processes import (
    child_main,
    go_signal,
    report_done,
    report_ready,
)

WARM_UP_S = 1.0


class Load(msgspec.Struct, frozen=True):
    """The work of one process.

    - `rate`: operations per second; 0 for unlimited.
    - `first`: the number of its first task, so that tasks are unique across processes.
    - `names`: locks shared by all tasks; 0 for one per task.
    - `locks`: locks per transaction, taken together or `by_one`; 0 for no transactions.
    """

    endpoints: list[str]
    tasks: int
    seconds: float
    rate: float = 0.0
    first: int = 0
    names: int = 0
    locks: int = 0
    by_one: bool = False


class Paced(Protocol):
    """What `measure` must know of a load."""

    @property
    def tasks(self) -> int: ...
    @property
    def seconds(self) -> float: ...
    @property
    def rate(self) -> float: ...


def lock_operation(client: AsyncClient, number: int) -> Callable[[], Awaitable[object]]:
    """Alternately acquire and release an uncontended lock."""
    lock = client.lock(f"bench/{number}")
    held = False

    def operation() -> Awaitable[object]:
        nonlocal held
        held = not held
        return lock.acquire() if held else lock.release()

    return operation


def handover_operation(client: AsyncClient, number: int) -> Callable[[], Awaitable[object]]:
    """Acquire and release as one operation: stopping in between would block the other tasks."""
    lock = client.lock(f"bench/{number}")

    async def operation() -> None:
        await lock.acquire()
        await lock.release()

    return operation


def transaction_operation(
    client: AsyncClient, number: int, locks: int, by_one: bool
) -> Callable[[], Awaitable[object]]:
    names = [f"bench/{number}/{place}" for place in range(locks)]

    async def operation() -> None:
        async with client.transaction() as transaction:
            if by_one:
                for name in names:
                    await transaction.lock(name)
            else:
                await transaction.lock_all(names)

    return operation


def operation_of(load: Load, client: AsyncClient, number: int) -> Callable[[], Awaitable[object]]:
    if load.locks:
        return transaction_operation(client, number, load.locks, load.by_one)
    if load.names:
        return handover_operation(client, number % load.names)
    return lock_operation(client, number)


async def run(load: Load) -> Recorder:
    recorder, go = Recorder(), go_signal()
    async with AsyncClient(load.endpoints, name="bench") as client:
        numbers = range(load.first, load.first + load.tasks)
        operations = [operation_of(load, client, number) for number in numbers]
        await measure(operations, load, recorder, go)
    return recorder


async def measure(
    operations: Sequence[Callable[[], Awaitable[object]]],
    load: Paced,
    recorder: Recorder,
    go: asyncio.Event,
) -> None:
    """Warm up, wait for `go`, then run all operations concurrently."""
    warm = time.perf_counter() + WARM_UP_S
    await asyncio.gather(*(loop_closed(each, Recorder(), warm) for each in operations))
    used = await report_ready(go)
    start = time.perf_counter()
    until = start + load.seconds
    if load.rate:
        period_s = load.tasks / load.rate
        await asyncio.gather(
            *(
                loop_paced(each, recorder, until, start + i / load.rate, period_s)
                for i, each in enumerate(operations)
            )
        )
    else:
        await asyncio.gather(*(loop_closed(each, recorder, until) for each in operations))
    report_done(used)


if __name__ == "__main__":
    child_main(run, Load)
