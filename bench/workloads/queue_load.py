"""A producer or consumer process of `coterie bench queue`.

A body carries the (scheduled) start time of its put, on a clock that all local processes share. A
message counts once its ack is confirmed.
"""

from __future__ import annotations

import asyncio
import contextlib
import itertools
import struct
import time
from collections.abc import AsyncIterator, Awaitable, Callable, Sequence
from typing import Literal

import msgspec

from ...clients.aio import AsyncClient
from ...clients.queues.message import AsyncMessage
from ...clients.queues.queue import AsyncQueue
from ..figures import Recorder
from ..processes import (
    child_main,
    go_signal,
    report_done,
    report_ready,
)
from .load import measure

MOMENT = struct.Struct("d")
WAITING_MAX = 20_000
"""Backlog at which puts block."""

Role = Literal["put", "put_many", "put_paced", "consume"]


class QueueLoad(msgspec.Struct, frozen=True):
    """`tasks` is the number of concurrent puts or handlers, `batch` the size of a `put_many` or
    `get_many`, and `rate` the messages per second of `put_paced`."""

    role: Role
    endpoints: list[str]
    queues: list[str]
    tasks: int
    seconds: float
    body_bytes: int = 100
    batch: int = 1
    rate: float = 0.0
    waits: bool = False


def open_queues(load: QueueLoad, client: AsyncClient) -> list[AsyncQueue]:
    """Open the queues, with backpressure if they have consumers."""
    if not load.waits:
        return [client.queue(name) for name in load.queues]
    return [
        client.queue(name, max_length=WAITING_MAX // len(load.queues), on_full="block")
        for name in load.queues
    ]


def operation_of(load: QueueLoad, queue: AsyncQueue) -> Callable[[], Awaitable[object]]:
    padding = bytes(load.body_bytes - MOMENT.size)
    pack, clock = MOMENT.pack, time.perf_counter
    if load.role == "put_many":
        return lambda: queue.put_many([pack(clock()) + padding for _ in range(load.batch)])
    return lambda: queue.put(pack(clock()) + padding)


async def put_paced(
    load: QueueLoad, queues: Sequence[AsyncQueue], recorder: Recorder, go: asyncio.Event
) -> None:
    """Start puts on a fixed schedule, however long earlier ones take."""
    padding = bytes(load.body_bytes - MOMENT.size)
    clock, in_flight = time.perf_counter, asyncio.Semaphore(load.tasks)
    next_queue = itertools.cycle(queues)
    puts: set[asyncio.Task[None]] = set()

    async def put(due: float) -> None:
        await next(next_queue).put(MOMENT.pack(due) + padding)
        recorder.record(clock() - due)
        in_flight.release()

    # Keep connecting and creating queues out of the measurement.
    await asyncio.gather(*[queue.put(MOMENT.pack(clock()) + padding) for queue in queues])
    used = await report_ready(go)
    start = clock()
    for number in range(int(load.rate * load.seconds)):
        due = start + number / load.rate
        early = due - clock()
        if early > 0:
            await asyncio.sleep(early)
        await in_flight.acquire()
        task = asyncio.create_task(put(due))
        puts.add(task)
        task.add_done_callback(puts.discard)
    await asyncio.gather(*puts)
    report_done(used)


async def consume(
    load: QueueLoad, queues: Sequence[AsyncQueue], recorder: Recorder, go: asyncio.Event
) -> None:
    """Record put-to-ack latencies during the run, then keep consuming until a second `go`."""
    clock = time.perf_counter
    counted_from = until = float("inf")

    def acked(message: AsyncMessage) -> None:
        (begun,), ended = MOMENT.unpack_from(message.body), clock()
        if begun >= counted_from and ended <= until:
            recorder.record(ended - begun)

    async def take_each(messages: AsyncIterator[AsyncMessage]) -> None:
        async for message in messages:
            await message.ack()
            acked(message)

    async def take_many(queue: AsyncQueue) -> None:
        while True:
            messages = await queue.get_many(load.batch)
            await queue.ack_many(messages)
            for message in messages:
                acked(message)

    shared = [queue.__aiter__() for queue in queues]
    workers = [
        asyncio.create_task(
            take_many(queues[number % len(queues)])
            if load.batch > 1
            else take_each(shared[number % len(queues)])
        )
        for number in range(max(load.tasks, len(queues)))
    ]
    used = await report_ready(go)
    counted_from = clock()
    until = counted_from + load.seconds
    await asyncio.wait(workers, timeout=load.seconds)
    report_done(used)
    go.clear()
    await go.wait()  # Blocked producers can finish only while messages are consumed.
    for worker in workers:
        worker.cancel()
    await asyncio.wait(workers)


async def run(load: QueueLoad) -> Recorder:
    recorder, go = Recorder(), go_signal()
    async with AsyncClient(load.endpoints, name=f"bench {load.role}") as client:
        queues = open_queues(load, client)
        if load.role == "consume":
            await consume(load, queues, recorder, go)
        elif load.role == "put_paced":
            await put_paced(load, queues, recorder, go)
        else:
            spread = [queues[number % len(queues)] for number in range(load.tasks)]
            operations = [operation_of(load, queue) for queue in spread]
            with contextlib.suppress(asyncio.CancelledError):
                await measure(operations, load, recorder, go)
    return recorder


if __name__ == "__main__":
    child_main(run, QueueLoad)
