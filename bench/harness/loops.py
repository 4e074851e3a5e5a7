"""Generates load and times it. All times are `time.perf_counter` values or seconds.

The `repeat` loops only count, which is cheapest. The others record a latency per operation, and
leave out operations that end after the run. At a fixed rate, latency counts from the scheduled
start, which avoids coordinated omission.
"""

from __future__ import annotations

import asyncio
import contextlib
import time
from array import array
from collections.abc import AsyncIterator, Awaitable, Callable, Coroutine, Iterable, Sequence
from typing import Any, NamedTuple, TypeAlias

import msgspec

from .worker import Parent

WARM_UP_S = 1.0
WARM_UP_CALLS = 100
"""A blocking client reaches its full speed after a number of calls, however long they take."""

Operation: TypeAlias = Callable[[], Awaitable[object]]
Record: TypeAlias = Callable[[float], None]
"""Takes a latency."""


class Load(msgspec.Struct, frozen=True, kw_only=True):
    """The work of one process. Workloads add their own fields."""

    endpoints: list[str]
    seconds: float
    tasks: int = 1
    rate: float = 0.0
    """Operations per second of all tasks together; 0 for unlimited."""
    first: int = 0
    """The number of the first task, so that numbers are unique across processes."""
    offset_s: float = 0.0
    """The delay of a paced load, so that processes take turns instead of sending in bursts."""

    @property
    def numbers(self) -> range:
        return range(self.first, self.first + self.tasks)

    def split(self, processes: int) -> list[Load]:
        """Spread the tasks and the rate over at most that many processes."""
        loads, first = [], self.first
        for number in range(min(processes, self.tasks)):
            tasks = self.tasks // processes + (number < self.tasks % processes)
            rate = self.rate * tasks / self.tasks
            offset_s = number / self.rate if self.rate else 0.0
            loads.append(
                msgspec.structs.replace(
                    self, tasks=tasks, rate=rate, first=first, offset_s=offset_s
                )
            )
            first += tasks
        return loads


class Count(NamedTuple):
    calls: int
    elapsed_s: float

    @property
    def per_s(self) -> float:
        return self.calls / self.elapsed_s


def warm_up(call: Callable[[], object]) -> None:
    for _ in range(WARM_UP_CALLS):
        call()


def repeat(call: Callable[[], object], seconds: float) -> Count:
    """Repeat a call on this thread, at least once."""
    clock = time.perf_counter
    began, count = clock(), 0
    while (elapsed_s := clock() - began) < seconds or not count:
        call()
        count += 1
    return Count(count, elapsed_s)


async def repeat_in_tasks(operations: Sequence[Operation], seconds: float) -> Count:
    """Repeat each operation in a task of its own, at least once."""
    clock = time.perf_counter

    async def task(operation: Operation, until: float) -> int:
        count = 0
        while clock() < until or not count:
            await operation()
            count += 1
        return count

    began = clock()
    counts = await asyncio.gather(*(task(each, began + seconds) for each in operations))
    return Count(sum(counts), clock() - began)


async def closed_loop(operations: Sequence[Operation], seconds: float, record: Record) -> None:
    """Repeat each operation back to back, in a task of its own."""
    clock = time.perf_counter

    async def task(operation: Operation, until: float) -> None:
        started = clock()
        while started < until:
            await operation()
            ended = clock()
            if ended <= until:
                record(ended - started)
            started = ended

    end = clock() + seconds
    await asyncio.gather(*(task(each, end) for each in operations))


async def paced_loop(
    operations: Sequence[Operation], seconds: float, rate: float, record: Record
) -> None:
    """Call the operations in turn at a total `rate`, each in a task of its own."""
    clock, period_s = time.perf_counter, len(operations) / rate

    async def task(operation: Operation, due: float, until: float) -> None:
        while max(due, clock()) < until:
            if (early_s := due - clock()) > 0:
                await asyncio.sleep(early_s)
            await operation()
            ended = clock()
            if ended <= until:
                record(ended - due)
            due += period_s

    began = clock()
    await asyncio.gather(
        *(task(each, began + n / rate, began + seconds) for n, each in enumerate(operations))
    )


async def schedule(rate: float, count: int, *, bursts: bool) -> AsyncIterator[float]:
    """Yield `count` start times as they fall due, for a load that does not wait for responses.
    With `bursts`, overdue starts follow each other without a turn of the event loop."""
    clock = time.perf_counter
    began = clock()
    for number in range(count):
        due = began + number / rate
        if (early_s := due - clock()) > 0 or not bursts:
            await asyncio.sleep(early_s)
        yield due


async def measure(operations: Sequence[Operation], load: Load, parent: Parent) -> bytes:
    """Warm up, then run the load in the parent's interval. Return the latencies as doubles."""
    await repeat_in_tasks(operations, WARM_UP_S)
    latencies_s = array("d")
    await asyncio.to_thread(parent.ready)
    if load.rate:
        await asyncio.sleep(min(load.offset_s, load.seconds))
        await paced_loop(operations, load.seconds - load.offset_s, load.rate, latencies_s.append)
    else:
        await closed_loop(operations, load.seconds, latencies_s.append)
    parent.done()
    return bytes(latencies_s)


@contextlib.asynccontextmanager
async def background(
    coroutines: Iterable[Coroutine[Any, Any, None]],
) -> AsyncIterator[Callable[[], None]]:
    """Run tasks until the block ends. Yield a function that raises the error of any that failed."""
    tasks = [asyncio.create_task(each) for each in coroutines]

    def check() -> None:
        for task in tasks:
            if task.done():
                task.result()

    try:
        yield check
    finally:
        for task in tasks:
            task.cancel()
        await asyncio.gather(*tasks, return_exceptions=True)
