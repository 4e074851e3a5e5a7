"""A producer or consumer process of `coterie bench queue`.

A body carries the (scheduled) start time of its put, on a clock that all local processes share. A
message counts once its ack is confirmed.
"""

from __future__ import annotations

import asyncio
import itertools
import struct
import time
from array import array
from collections.abc import AsyncIterator, Sequence
from typing import Literal

from ...clients.aio import AsyncClient
from ...clients.queues.message import AsyncMessage
from ...clients.queues.queue import AsyncQueue
from ..harness.loops import Load, Operation, background, measure, schedule
from ..harness.worker import Parent

MOMENT = struct.Struct("d")
WAITING_MAX = 20_000
"""Backlog at which puts block."""

Role = Literal["put", "put_many", "put_paced", "consume"]


class QueueLoad(Load, frozen=True, kw_only=True):
    """`tasks` is the number of concurrent puts or handlers, `batch` the size of a `put_many` or
    `get_many`, and `rate` the messages per second of `put_paced`."""

    role: Role
    queues: list[str]
    body_bytes: int = 100
    batch: int = 1
    waits: bool = False


def open_queues(load: QueueLoad, client: AsyncClient) -> list[AsyncQueue]:
    """Open the queues, with backpressure if they have consumers."""
    if not load.waits:
        return [client.queue(name) for name in load.queues]
    return [
        client.queue(name, max_length=WAITING_MAX // len(load.queues), on_full="block")
        for name in load.queues
    ]


def operation_of(load: QueueLoad, queue: AsyncQueue) -> Operation:
    padding = bytes(load.body_bytes - MOMENT.size)
    pack, clock = MOMENT.pack, time.perf_counter
    if load.role == "put_many":
        return lambda: queue.put_many([pack(clock()) + padding for _ in range(load.batch)])
    return lambda: queue.put(pack(clock()) + padding)


async def put_paced(load: QueueLoad, queues: Sequence[AsyncQueue], parent: Parent) -> bytes:
    """Start puts on a fixed schedule, however long earlier ones take."""
    padding = bytes(load.body_bytes - MOMENT.size)
    clock, in_flight = time.perf_counter, asyncio.Semaphore(load.tasks)
    next_queue = itertools.cycle(queues)

    async def put(due: float) -> None:
        await next(next_queue).put(MOMENT.pack(due) + padding)
        in_flight.release()

    # Keep connecting and creating queues out of the measurement.
    await asyncio.gather(*[queue.put(MOMENT.pack(clock()) + padding) for queue in queues])
    await asyncio.to_thread(parent.ready)
    async with asyncio.TaskGroup() as puts:
        async for due in schedule(load.rate, int(load.rate * load.seconds), bursts=True):
            await in_flight.acquire()
            puts.create_task(put(due))
    parent.done()
    return b""  # The consumer has the latencies.


async def consume(load: QueueLoad, queues: Sequence[AsyncQueue], parent: Parent) -> bytes:
    """Record put-to-ack latencies during the run, then keep consuming until the next signal."""
    clock, latencies_s = time.perf_counter, array("d")
    counted_from = until = float("inf")

    def acked(message: AsyncMessage) -> None:
        (begun,), ended = MOMENT.unpack_from(message.body), clock()
        if begun >= counted_from and ended <= until:
            latencies_s.append(ended - begun)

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
    async with background(
        take_many(queues[number % len(queues)])
        if load.batch > 1
        else take_each(shared[number % len(queues)])
        for number in range(max(load.tasks, len(queues)))
    ) as check:
        await asyncio.to_thread(parent.ready)
        counted_from = clock()
        until = counted_from + load.seconds
        await asyncio.sleep(load.seconds)
        check()
        parent.done()
        # Blocked producers can finish only while messages are consumed.
        await asyncio.to_thread(parent.wait)
    return bytes(latencies_s)


async def run(load: QueueLoad, parent: Parent) -> bytes:
    async with AsyncClient(load.endpoints, name=f"bench {load.role}") as client:
        queues = open_queues(load, client)
        if load.role == "consume":
            return await consume(load, queues, parent)
        if load.role == "put_paced":
            return await put_paced(load, queues, parent)
        operations = [operation_of(load, queues[number % len(queues)]) for number in load.numbers]
        return await measure(operations, load, parent)
