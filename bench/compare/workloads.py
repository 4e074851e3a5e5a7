"""The rows of the comparison, their data, and the loops that time them.

To add a row, list it in `WORKLOADS` and give coterie and each of its rivals a method of that name.
"""

from __future__ import annotations

import asyncio
import functools
import multiprocessing
import os
import random
import struct
import time
from collections.abc import Awaitable, Callable, Sequence
from concurrent.futures import ProcessPoolExecutor
from itertools import cycle
from typing import Any, NamedTuple

from ..figures import milliseconds
from ..workloads.zipf import Keys

KEYS = [f"key{number}" for number in range(10_000)]
VALUE = b"x" * 100
EXPONENT = 0.99
BATCH = 32
TASKS = 64
LOCK_TASKS = 128
NEAR = 6_000
RATE = 500
WARM_UP_S = 0.2
WAIT_S = 30.0
_STAMP = struct.Struct("d")


class Workload(NamedTuple):
    title: str
    rivals: tuple[str, ...]
    unit: str = "per second"
    needs: str = ""
    """An optional package without which the row is skipped."""


WORKLOADS = {
    "get": Workload("get", ("redis", "etcd")),
    "get_many": Workload(f"get_many of {BATCH}", ("redis", "etcd")),
    "set": Workload("set", ("redis", "etcd")),
    "set_volatile": Workload("set, volatile", ("durable", "redis")),
    "mix_volatile": Workload("95 % reads, volatile, near", ("durable", "redis")),
    "django_get": Workload("Django cache.get, hot key", ("redis",), needs="django"),
    "lock": Workload("acquire + release", ("redis", "etcd")),
    "queue": Workload("put + get + ack", ("redis", "nats")),
    "celery": Workload("Celery, no-op tasks", ("redis",), needs="celery"),
    "get_tasks": Workload(f"get, {TASKS} tasks", ("redis", "etcd")),
    "get_many_tasks": Workload(f"get_many of {BATCH}, {TASKS} tasks", ("redis", "etcd")),
    "mix_volatile_tasks": Workload(
        f"95 % reads, volatile, near, {TASKS} tasks", ("durable", "redis")
    ),
    "lock_tasks": Workload(f"acquire + release, {LOCK_TASKS} tasks", ("bare", "redis", "etcd")),
    "queue_tasks": Workload(f"put + get + ack, {TASKS} tasks", ("redis", "nats")),
    "queue_latency": Workload(f"put to receipt at {RATE}/s", ("nats", "redis"), "ms"),
}


@functools.cache
def zipf_keys() -> list[str]:
    """Keys drawn ahead of time, so that every system gets the same ones."""
    return [KEYS[n] for n in Keys(len(KEYS), EXPONENT, random.Random(1)).many(100_000)]


@functools.cache
def zipf_batches() -> list[list[str]]:
    """Batches without duplicates, which only some clients would remove."""
    batches: list[dict[str, None]] = [{}]
    for key in zipf_keys():
        batches[-1][key] = None
        if len(batches[-1]) == BATCH:
            batches.append({})
    return [list(batch) for batch in batches[:-1]]


def blocking_rate(call: Callable[[], object], seconds: float) -> float:
    """Return the calls per second of this thread."""
    clock = time.perf_counter
    call()  # connects
    for duration in (min(seconds, WARM_UP_S), seconds):
        began, count = clock(), 0
        while (elapsed := clock() - began) < duration or not count:
            call()
            count += 1
    return count / elapsed


def django_get_rate(backend: str, location: object, seconds: float) -> float:
    """Measure in a new process, because a backend stays connected until its process exits."""
    with ProcessPoolExecutor(1, multiprocessing.get_context("spawn")) as pool:
        return pool.submit(_django_get_rate, backend, location, seconds).result()


def _django_get_rate(backend: str, location: object, seconds: float) -> float:
    """Read one key through the kind of proxy that `django.core.cache.cache` is."""
    from django.core.cache import CacheHandler, ConnectionProxy  # type: ignore[import-untyped]

    os.environ.pop("COTERIE_KEYS", None)  # the temporary cluster has none
    caches = CacheHandler({"default": {"BACKEND": backend, "LOCATION": location}})
    cache = ConnectionProxy(caches, "default")
    cache.set("hot", VALUE, 2 * seconds + WAIT_S)
    rate = blocking_rate(lambda: cache.get("hot"), seconds)
    if cache.get("hot") != VALUE:
        raise RuntimeError("the key was lost during the run; run it again")
    return rate


async def task_rate(calls: Sequence[Callable[[], Awaitable[object]]], seconds: float) -> float:
    """Repeat each call in a task of its own, and return the total calls per second."""
    clock = time.perf_counter

    async def repeat(call: Callable[[], Awaitable[object]], until: float) -> int:
        count = 0
        while clock() < until or not count:
            await call()
            count += 1
        return count

    for duration in (0, min(seconds, WARM_UP_S), seconds):  # the first round connects
        began = clock()
        counts = await asyncio.gather(*(repeat(call, began + duration) for call in calls))
    return sum(counts) / (clock() - began)


async def mix_rate(cache: Any, tasks: int, seconds: float) -> float:
    """Return the rate of 95 % reads and 5 % writes, both of Zipf-distributed keys."""
    steps = enumerate(cycle(zipf_keys()))

    def step() -> Any:
        number, key = next(steps)
        return cache.get(key) if number % 20 else cache.set(key, VALUE)

    return await task_rate([step] * tasks, seconds)


async def delivery_ms(
    put: Callable[[bytes], Awaitable[object]],
    receive: Callable[[], Awaitable[tuple[bytes, Any]]],
    ack: Callable[[Any], Awaitable[object]],
    seconds: float,
) -> float:
    """Return the median time from put to receipt. `receive` returns a body and what to `ack`.

    Puts start on schedule, whether or not earlier ones have returned. Acks run in the background.
    """
    clock = time.perf_counter
    warm_up = RATE  # a whole second, since prefetch buffers adapt to the rate
    count = warm_up + round(RATE * seconds)
    latencies = []

    async def send() -> None:
        await put(_STAMP.pack(clock()) + VALUE[_STAMP.size :])

    async def settle(message: Any) -> None:
        await ack(message)

    async def produce() -> None:
        began = clock()
        for number in range(count):
            await asyncio.sleep(began + number / RATE - clock())
            tasks.create_task(send())

    async with asyncio.timeout(seconds + WAIT_S), asyncio.TaskGroup() as tasks:
        tasks.create_task(produce())
        for _ in range(count):
            body, message = await receive()
            latencies.append(clock() - _STAMP.unpack_from(body)[0])
            tasks.create_task(settle(message))
    return milliseconds(sorted(latencies[warm_up:]), 0.5)
