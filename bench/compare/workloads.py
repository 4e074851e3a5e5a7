"""The rows of the comparison, their data, and the load of each.

To add a row, list it in `WORKLOADS`. Give it a `measure` function, or else give coterie and each of
its rivals a method of the row's name. A function of `sweep/` goes into `MEASURES` in `command.py`.
"""

from __future__ import annotations

import asyncio
import functools
import os
import random
import struct
import time
from collections.abc import Awaitable, Callable, Sequence
from contextlib import AbstractContextManager
from itertools import cycle
from typing import Any, NamedTuple, TypeAlias

import msgspec

from ..harness.figures import milliseconds
from ..harness.loops import WARM_UP_CALLS, Operation, repeat, repeat_in_tasks, schedule, warm_up
from ..harness.processes import Worker
from ..harness.worker import Parent
from ..workloads.zipf import Keys
from .processes import PROCESSES, Kind, process_rates

KEYS = [f"key{number}" for number in range(10_000)]
VALUE = b"x" * 100
EXPONENT = 0.99
BATCH = 32
TASKS = 64
LOCK_TASKS = 128
NEAR = 6_000
RATE = 500
BACKLOG_PER_SECOND = 100_000
"""Messages in the backlog for each second of `--seconds`."""
BACKLOG_BODY = random.Random(1).randbytes(1024)
BACKLOG_TASKS, BACKLOG_BATCH = 4, 100
JOBS_PER_SECOND = 5_000
"""What one worker drains for each second of `--seconds`."""
HEAP_PERIOD_S = 0.25
WARM_UP_ROUNDS = 10
PROCESS_ROUND_MIN_S = 0.5
"""In a shorter round, the processes would not all run at the same time."""
WAIT_S = 30.0
_STAMP = struct.Struct("d")

Call: TypeAlias = Callable[[], Any]
"""Blocking or awaitable, like the client that it calls."""

Measure: TypeAlias = Callable[[Any, float], Any]
"""Takes a `System` and the seconds. Returns the figure, or a coroutine that does."""

Prepare: TypeAlias = Callable[[Any, float, int], AbstractContextManager[Callable[[], float]]]
"""Takes a `System`, the seconds and the rounds. Yields a function that runs one round."""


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


def blocking_rate(call: Call, seconds: float) -> float:
    """Return the calls per second of this thread."""
    warm_up(call)
    return repeat(call, seconds).per_s


async def task_rate(calls: Sequence[Operation], seconds: float) -> float:
    """Repeat each call in a task of its own, and return the total calls per second."""
    for _ in range(max(WARM_UP_ROUNDS, WARM_UP_CALLS // len(calls))):
        await repeat_in_tasks(calls, 0)
    return (await repeat_in_tasks(calls, seconds)).per_s


def reads(cache: Any) -> Call:
    keys = cycle(zipf_keys())
    return lambda: cache.get(next(keys))


def batch_reads(cache: Any) -> Call:
    batches = cycle(zipf_batches())
    return lambda: cache.get_many(next(batches))


def writes(cache: Any) -> Call:
    keys = cycle(zipf_keys())
    return lambda: cache.set(next(keys), VALUE)


def mix(cache: Any) -> Call:
    """95 % reads and 5 % writes."""
    steps = enumerate(cycle(zipf_keys()))

    def step() -> Any:
        number, key = next(steps)
        return cache.get(key) if number % 20 else cache.set(key, VALUE)

    return step


def on_cache(call_of: Callable[[Any], Call], *, tasks: int = 0, volatile: bool = False) -> Measure:
    """Repeat a call in `tasks` tasks. Without any, use the system's blocking client if it has one,
    and else one task."""

    async def in_tasks(system: Any, seconds: float) -> float:
        async with system.async_cache(volatile) as cache:
            return await task_rate([call_of(cache)] * (tasks or 1), seconds)

    def measure(system: Any, seconds: float) -> Any:
        if tasks or not hasattr(system, "cache"):
            return in_tasks(system, seconds)
        with system.cache(volatile) as cache:
            return blocking_rate(call_of(cache), seconds)

    return measure


def in_processes(kind: Kind) -> Prepare:
    def prepare(system: Any, seconds: float, rounds: int) -> Any:
        seconds = max(seconds, PROCESS_ROUND_MIN_S)
        return process_rates(kind, system, len(KEYS), VALUE, seconds, rounds)

    return prepare


def lock_rate(lock: Any, seconds: float) -> float:
    def once() -> None:
        lock.acquire()
        lock.release()

    return blocking_rate(once, seconds)


async def async_lock_rate(open_lock: Callable[[str], Any], seconds: float) -> float:
    async def once(lock: Any) -> None:
        await lock.acquire()
        await lock.release()

    calls = [functools.partial(once, open_lock(f"lock{n}")) for n in range(LOCK_TASKS)]
    return await task_rate(calls, seconds)


def drain_rate(fill: Callable[[int], None], drain: Callable[[int], None], seconds: float) -> float:
    """Return the jobs per second of one worker, from its start until it has stopped."""
    count = max(1, round(JOBS_PER_SECOND * seconds))
    fill(count)
    began = time.perf_counter()
    drain(count)
    return count / (time.perf_counter() - began)


class DjangoLoad(msgspec.Struct):
    backend: dict[str, Any]
    seconds: float


def django_get_rate(system: Any, seconds: float) -> Any:
    """Measure in a new process, because a backend stays connected until its process exits."""
    with Worker(_django_get_rate, DjangoLoad(system.django_backend(), seconds)) as worker:
        return worker.finish()


def _django_get_rate(load: DjangoLoad, parent: Parent) -> float:
    """Read one key through the kind of proxy that `django.core.cache.cache` is."""
    from django.core.cache import CacheHandler, ConnectionProxy  # type: ignore[import-untyped]

    os.environ.pop("COTERIE_KEYS", None)  # the temporary cluster has none
    cache = ConnectionProxy(CacheHandler({"default": load.backend}), "default")
    cache.set("hot", VALUE, 2 * load.seconds + WAIT_S)
    rate = blocking_rate(lambda: cache.get("hot"), load.seconds)
    if cache.get("hot") != VALUE:
        raise RuntimeError("the key was lost during the run; run it again")
    return rate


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
    skipped = RATE  # a whole second, since prefetch buffers adapt to the rate
    count = skipped + round(RATE * seconds)
    latencies = []

    async def send() -> None:
        await put(_STAMP.pack(clock()) + VALUE[_STAMP.size :])

    async def settle(message: Any) -> None:
        await ack(message)

    async def produce() -> None:
        async for _ in schedule(RATE, count, bursts=False):
            tasks.create_task(send())

    async with asyncio.timeout(seconds + WAIT_S), asyncio.TaskGroup() as tasks:
        tasks.create_task(produce())
        for _ in range(count):
            body, message = await receive()
            latencies.append(clock() - _STAMP.unpack_from(body)[0])
            tasks.create_task(settle(message))
    return milliseconds(sorted(latencies[skipped:]), 0.5)


async def backlog_figures(
    put: Callable[[int], Awaitable[int]],
    takes: Sequence[Callable[[int], Awaitable[int]]],
    heap_bytes: Callable[[], int],
    seconds: float,
) -> tuple[float, float, float]:
    """Fill a queue, then drain it. Return both rates, and the peak heap of one server in MiB.

    `put` and each task's `take` move up to the given number of messages, and return how many.
    """
    share, peak = max(1, round(BACKLOG_PER_SECOND * seconds / len(takes))), heap_bytes()

    async def move(step: Callable[[int], Awaitable[int]]) -> None:
        left = share
        while left > 0:
            left -= await step(min(left, BACKLOG_BATCH))

    async def rate(steps: Sequence[Callable[[int], Awaitable[int]]]) -> float:
        began = time.perf_counter()
        async with asyncio.TaskGroup() as tasks:
            for step in steps:
                tasks.create_task(move(step))
        return share * len(steps) / (time.perf_counter() - began)

    async def watch() -> None:
        nonlocal peak
        while True:
            await asyncio.sleep(HEAP_PERIOD_S)
            peak = max(peak, heap_bytes())

    async with asyncio.TaskGroup() as background:
        watcher = background.create_task(watch())
        fill, drain = await rate([put] * len(takes)), await rate(takes)
        watcher.cancel()
    return fill, drain, max(peak, heap_bytes()) / 2**20


class Workload(NamedTuple):
    title: str
    rivals: tuple[str, ...]
    measure: Measure | None = None
    unit: str = "per second"
    needs: str = ""
    """Optional packages, separated by spaces, without which the row is skipped."""
    more: tuple[str, ...] = ()
    """Keys of `MORE_ROWS`. The same run then returns a tuple, with their figures after its own."""
    prepare: Prepare | None = None
    """Replaces `measure` in a row whose start takes too long to repeat it in each round."""


STORES, VOLATILE = ("redis", "etcd"), ("durable", "redis")
OF_IDEAL = "times the ideal"
MIX = "95 % reads, volatile, near"
WORKLOADS = {
    "get": Workload("get", STORES, on_cache(reads)),
    "get_many": Workload(f"get_many of {BATCH}", STORES, on_cache(batch_reads)),
    "set": Workload("set", STORES, on_cache(writes)),
    "set_volatile": Workload("set, volatile", VOLATILE, on_cache(writes, volatile=True)),
    "mix_volatile": Workload(MIX, VOLATILE, on_cache(mix, tasks=1, volatile=True)),
    "django_get": Workload(
        "Django cache.get, hot key", ("redis",), django_get_rate, needs="django"
    ),
    "lock": Workload("acquire + release", STORES),
    "put": Workload("put", ("rabbitmq",)),
    "queue": Workload("put + get + ack", ("redis", "nats", "rabbitmq")),
    "consume": Workload("one worker, no-op jobs", ("rabbitmq",)),
    "mixed_jobs": Workload(
        "four workers, mixed jobs; prefetch 1", ("rabbitmq",), unit=OF_IDEAL, more=("mixed_100",)
    ),
    "celery": Workload("Celery, no-op tasks", ("redis",), needs="celery"),
    "dramatiq": Workload("Dramatiq, no-op tasks", ("redis",), needs="dramatiq"),
    "taskiq": Workload("taskiq, no-op tasks", ("redis",), needs="taskiq_redis"),
    "group_send": Workload("Channels, group_send to 1,000", ("redis",), needs="channels_redis"),
    "get_tasks": Workload(f"get, {TASKS} tasks", STORES, on_cache(reads, tasks=TASKS)),
    "get_many_tasks": Workload(
        f"get_many of {BATCH}, {TASKS} tasks", STORES, on_cache(batch_reads, tasks=TASKS)
    ),
    "mix_volatile_tasks": Workload(
        f"{MIX}, {TASKS} tasks", VOLATILE, on_cache(mix, tasks=TASKS, volatile=True)
    ),
    "lock_tasks": Workload(f"acquire + release, {LOCK_TASKS} tasks", ("bare", *STORES)),
    "queue_tasks": Workload(f"put + get + ack, {TASKS} tasks", ("redis", "nats")),
    "queue_latency": Workload(
        f"put to receipt at {RATE}/s", ("nats", "redis", "rabbitmq"), unit="ms"
    ),
    "get_processes": Workload(f"get, {PROCESSES} processes", STORES, prepare=in_processes("get")),
    "set_processes": Workload(f"set, {PROCESSES} processes", STORES, prepare=in_processes("set")),
    "put_processes": Workload(
        f"put, {PROCESSES} processes", ("redis", "rabbitmq"), prepare=in_processes("put")
    ),
    "lock_processes": Workload(
        f"acquire + release, {PROCESSES} processes", STORES, prepare=in_processes("lock")
    ),
    "backlog": Workload(
        "backlog of 1 KiB, fill", ("nats",), more=("backlog_drain", "backlog_heap")
    ),
}
MORE_ROWS = {
    "mixed_100": Workload("four workers, mixed jobs; prefetch 100", ("rabbitmq",), unit=OF_IDEAL),
    "backlog_drain": Workload("backlog of 1 KiB, drain", ("nats",)),
    "backlog_heap": Workload("backlog of 1 KiB, peak heap of a server", ("nats",), unit="MiB"),
}
