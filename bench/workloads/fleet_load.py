"""A client process of `coterie bench fleet`.

Each client holds a lock, waits on an empty queue and has some keys in its near cache. The clients
are quiet until the first signal, and then read their keys periodically until the second.
"""

from __future__ import annotations

import asyncio
import contextlib
import os
import time

import msgspec

from ...clients.aio import AsyncClient
from ...nodes.system import raise_descriptor_limit
from ..harness.loops import Load, background
from ..harness.worker import Parent

KEYS = [f"k{number}" for number in range(50)]
OLD_VALUE, NEW_VALUE = b"old", b"new"
SESSION_TTL_S = 10.0


class FleetLoad(Load, frozen=True, kw_only=True):
    """`tasks` is the number of clients. `name` is that of the cache and the queue."""

    name: str
    read_period_s: float


class FleetResult(msgspec.Struct):
    """CPU is in cores. A stale read returns the first key's old value after its write."""

    descriptors: int
    quiet_cores: float
    reading_cores: float
    slowest_read_s: float
    lost_locks: int
    stale_reads: int


class Stopwatch:
    """The cores that this process has used since the last reading."""

    def __init__(self) -> None:
        self._last = time.process_time(), time.monotonic()

    def cores(self) -> float:
        (cpu_s, began), self._last = self._last, (time.process_time(), time.monotonic())
        return (self._last[0] - cpu_s) / (self._last[1] - began)


async def run(load: FleetLoad, parent: Parent) -> FleetResult:
    slowest_read_s = 0.0

    async def read(index: int) -> None:
        await asyncio.sleep(load.read_period_s * index / load.tasks)
        while True:
            await timed_read(index)
            await asyncio.sleep(load.read_period_s)

    async def timed_read(index: int) -> None:
        nonlocal slowest_read_s
        began = time.monotonic()
        try:
            await caches[index].get_many(KEYS)
        finally:  # A read that still waits at the end counts too.
            slowest_read_s = max(slowest_read_s, time.monotonic() - began)

    async def wait_for_a_message(client: AsyncClient) -> None:
        await client.queue(load.name).get()

    raise_descriptor_limit()
    os.nice(5)  # Real clients have their own machines, and cannot starve the nodes.
    descriptors = len(os.listdir("/dev/fd"))
    clients = [
        AsyncClient(load.endpoints, name=f"bench fleet {n}", session_ttl=SESSION_TTL_S)
        for n in load.numbers
    ]
    locks = [c.lock(f"{load.name}/{n}") for c, n in zip(clients, load.numbers, strict=True)]
    caches = [client.cache(load.name, near=len(KEYS)) for client in clients]
    async with contextlib.AsyncExitStack() as stack:
        stack.push_async_callback(lambda: asyncio.gather(*(client.close() for client in clients)))
        for lock, cache in zip(locks, caches, strict=True):
            await lock.acquire()
            await cache.get_many(KEYS)
        check_waits = await stack.enter_async_context(background(map(wait_for_a_message, clients)))
        descriptors = len(os.listdir("/dev/fd")) - descriptors
        stopwatch = Stopwatch()
        await asyncio.to_thread(parent.ready)
        quiet_cores = stopwatch.cores()
        async with background(map(read, range(load.tasks))) as check_reads:
            await asyncio.to_thread(parent.wait)
            reading_cores = stopwatch.cores()
            check_reads()
        check_waits()
        values = await asyncio.gather(*(cache.get(KEYS[0]) for cache in caches))
        return FleetResult(
            descriptors=descriptors,
            quiet_cores=quiet_cores,
            reading_cores=reading_cores,
            slowest_read_s=slowest_read_s,
            lost_locks=sum(lock.lost for lock in locks),
            stale_reads=sum(value != NEW_VALUE for value in values),
        )
