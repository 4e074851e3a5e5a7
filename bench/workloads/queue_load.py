"""One process of producers or consumers: the load of `coterie bench queue`.

The law: producers and consumers are processes of their own, as they are for users. A body carries
the moment at which its put began, or should have begun where the rate is fixed; all processes of a
machine share that clock. What a consumer counts is acked, and the ack is confirmed.
"""

from __future__ import annotations

import asyncio
import contextlib
import itertools
import struct
import sys
import time
from collections.abc import AsyncIterator, Awaitable, Callable, Sequence
from threading import Thread
from typing import Literal

import msgspec

from ...clients.aio import AsyncClient
from ...clients.queues.message import AsyncMessage
from ...clients.queues.queue import AsyncQueue
from ..figures import Recorder
from .load import listen, measure

MOMENT = struct.Struct("d")
WAITING_MAX = 20_000
"""Messages that wait at most between producers and consumers; then a put waits for room."""

Role = Literal["put", "put_many", "put_paced", "consume"]


class QueueLoad(msgspec.Struct, frozen=True):
    """What one process is to do. `tasks` puts are under way at once, or so many messages handled.
    `batch`: messages of a `put_many`, or at most so many of a consumer's `get_many`. `rate`:
    messages per second of a `put_paced`."""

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
    """The queues of a load; those with consumers let puts wait when these do not keep up."""
    if not load.waits:
        return [client.queue(name) for name in load.queues]
    return [
        client.queue(name, max_length=WAITING_MAX // len(load.queues), on_full="block")
        for name in load.queues
    ]


def operation_of(load: QueueLoad, queue: AsyncQueue) -> Callable[[], Awaitable[object]]:
    """What one task repeats."""
    padding = bytes(load.body_bytes - MOMENT.size)
    pack, clock = MOMENT.pack, time.perf_counter
    if load.role == "put_many":
        return lambda: queue.put_many([pack(clock()) + padding for _ in range(load.batch)])
    return lambda: queue.put(pack(clock()) + padding)


async def put_paced(
    load: QueueLoad, queues: Sequence[AsyncQueue], recorder: Recorder, go: asyncio.Event
) -> None:
    """Puts that begin at fixed moments, however long those before them take."""
    padding = bytes(load.body_bytes - MOMENT.size)
    clock, under_way = time.perf_counter, asyncio.Semaphore(load.tasks)
    next_queue = itertools.cycle(queues)
    puts: set[asyncio.Task[None]] = set()

    async def put(due: float) -> None:
        await next(next_queue).put(MOMENT.pack(due) + padding)
        recorder.record(clock() - due)
        under_way.release()

    # The first use of a client and of a queue is no part of a message's way.
    await asyncio.gather(*[queue.put(MOMENT.pack(clock()) + padding) for queue in queues])
    print("ready", flush=True)
    await go.wait()
    start, used = clock(), time.process_time()
    for number in range(int(load.rate * load.seconds)):
        due = start + number / load.rate
        early = due - clock()
        if early > 0:
            await asyncio.sleep(early)
        await under_way.acquire()
        task = asyncio.create_task(put(due))
        puts.add(task)
        task.add_done_callback(puts.discard)
    await asyncio.gather(*puts)
    print(f"done {time.process_time() - used:.3f}", flush=True)


async def consume(
    load: QueueLoad, queues: Sequence[AsyncQueue], recorder: Recorder, go: asyncio.Event
) -> None:
    """Take, ack, record from put to ack those that came after `go`, until the time is over. Then
    go on taking until the next `go`."""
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
    print("ready", flush=True)
    await go.wait()
    counted_from, used = clock(), time.process_time()
    until = counted_from + load.seconds
    await asyncio.wait(workers, timeout=load.seconds)
    print(f"done {time.process_time() - used:.3f}", flush=True)
    go.clear()
    await go.wait()  # producers may wait for room, and end only if somebody takes messages
    for worker in workers:
        worker.cancel()
    await asyncio.wait(workers)


async def run(load: QueueLoad) -> Recorder:
    """Connect, wait for `go`, and do what the load says."""
    recorder, go = Recorder(), asyncio.Event()
    Thread(target=listen, args=(asyncio.get_running_loop(), go), daemon=True).start()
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


def main() -> None:
    recorder = asyncio.run(run(msgspec.json.decode(sys.argv[1].encode(), type=QueueLoad)))
    sys.stdout.buffer.write(bytes(recorder.latencies_s))
    sys.stdout.flush()


if __name__ == "__main__":
    main()
