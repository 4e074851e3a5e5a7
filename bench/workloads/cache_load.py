"""The workers of `coterie bench cache`.

They use only the public API, so that `--baseline` can run them in another installation.
"""

from __future__ import annotations

import asyncio
import itertools
import random
import time
from collections.abc import Callable
from importlib import import_module
from typing import Any, Literal

import msgspec

from ..harness.figures import milliseconds
from ..harness.loops import Load, Operation, Record, repeat, repeat_in_tasks
from ..harness.worker import Parent
from .zipf import Keys

coterie = import_module("coterie")

MODES = {"durable": {}, "volatile": {"durable": False}, "write-back": {"write_back": True}}
Role = Literal[
    "dict", "near", "reads", "get_many", "writes", "sharer", "mix", "headline", "rewrites"
]
VALUE = b"v" * 64
DRAWN = 4_096
"""Keys drawn before the measurement and then cycled through."""

YIELD_EVERY = 64
"""A near hit never yields to the event loop, so tasks yield after this many operations."""

REST_S = 0.001
"""A sharer pauses between reads: it should hold lines, not use CPU."""

STEPS = 16
"""Operations of the headline workload between two readings of the clock."""

WARM_UP_S = 0.2


class CacheLoad(Load, frozen=True, kw_only=True):
    """`writes` is the fraction of operations that write, `lines` the near cache's size (0 for none)
    and `batch` the keys per `get_many`."""

    role: Role
    cache: str
    keys: int
    zipf: float = 0.0
    writes: float = 0.0
    lines: int = 0
    batch: int = 1
    seed: int = 1
    mode: str = "durable"

    @property
    def value(self) -> bytes:
        return b"v" * 100 if self.role in ("headline", "rewrites") else VALUE

    @property
    def names(self) -> list[str]:
        return [f"k{number}" for number in range(self.keys)]

    def draw(self, source: random.Random) -> list[str]:
        return [f"k{number}" for number in Keys(self.keys, self.zipf, source).many(DRAWN)]

    def open(self, client: Any) -> Any:
        return client.cache(self.cache, near=self.lines, **MODES[self.mode])


class Counts(msgspec.Struct):
    """A worker's result. An operation is a key read or written."""

    operations: int
    near_before: dict[str, Any] | None = None
    near_after: dict[str, Any] | None = None
    write_ms_p50: float = 0.0
    write_ms_p99: float = 0.0


def run_sync(load: CacheLoad, parent: Parent) -> Counts:
    """Measure near hits or local writes of the sync client, or the dict baseline."""
    names, value = load.draw(random.Random(1)), load.value

    def count_reads(get: Callable[[str], Any]) -> int:
        def read_all() -> None:
            for name in names:
                get(name)

        parent.ready()
        count = repeat(read_all, load.seconds)
        parent.done()
        return count.calls * DRAWN

    def count_writes(write: Callable[[str, bytes], Any], flush: Callable[[], Any]) -> int:
        def write_all() -> None:
            for name in names:
                write(name, value)

        parent.ready()
        count = repeat(write_all, load.seconds)
        elapsed_s = count.elapsed_s + repeat(flush, 0).elapsed_s
        parent.done()
        return round(count.calls * DRAWN * load.seconds / elapsed_s)

    if load.role == "dict":
        return Counts(count_reads(dict.fromkeys(names, VALUE).get))
    with coterie.Client(load.endpoints, name="bench near") as client:
        cache = load.open(client)
        if load.role == "rewrites":
            cache.set_many(dict.fromkeys(names, value))
            return Counts(count_writes(cache.set, cache.flush))
        for name in dict.fromkeys(names):
            cache.get(name)
        before = cache.stats()["near"]
        return Counts(count_reads(cache.get), before, cache.stats()["near"])


async def run_async(load: CacheLoad, parent: Parent) -> Counts:
    """Measure concurrent tasks of the async client."""
    writes_s: list[float] = []
    async with coterie.AsyncClient(load.endpoints, name=f"bench {load.role}") as client:
        cache = load.open(client)
        if load.role == "headline":
            operations = [headline_operation(load, cache)] * load.tasks
            await repeat_in_tasks(operations, WARM_UP_S)
        else:
            await cache.get_many(load.names[::-1])
            operations = [operation_of(load, cache, n, writes_s.append) for n in load.numbers]
        before = (await cache.stats())["near"]
        await asyncio.to_thread(parent.ready)
        count = await repeat_in_tasks(operations, load.seconds)
        parent.done()
        after = (await cache.stats())["near"]
    if load.role == "headline":
        return Counts(round(count.per_s * STEPS * load.seconds), before, after)
    writes_s.sort()
    p50_ms, p99_ms = milliseconds(writes_s, 0.5), milliseconds(writes_s, 0.99)
    return Counts(count.calls * load.batch, before, after, p50_ms, p99_ms)


def headline_operation(load: CacheLoad, cache: Any) -> Operation:
    """Make `STEPS` skewed reads or evenly spread writes. The tasks share one sequence."""
    source, names, value = random.Random(load.seed), load.names, load.value
    steps = itertools.cycle(
        [
            (True, source.choice(names)) if source.random() < load.writes else (False, names[key])
            for key in Keys(load.keys, load.zipf, source).many(50 * DRAWN)
        ]
    )

    async def operation() -> None:
        for writes, key in itertools.islice(steps, STEPS):
            await (cache.set(key, value) if writes else cache.get(key))

    return operation


def operation_of(load: CacheLoad, cache: Any, number: int, record_write: Record) -> Operation:
    """Build a task's operation, which reads or writes `load.batch` keys."""
    source, clock = random.Random(f"{load.seed}/{number}"), time.perf_counter
    every, drawn = load.names, load.draw(source)
    place = turn = 0

    async def share() -> None:
        await cache.get_many(every)
        await asyncio.sleep(REST_S)

    async def operation() -> None:
        nonlocal place, turn
        place = (place + load.batch) % (DRAWN - load.batch)
        if load.batch > 1:
            await cache.get_many(drawn[place : place + load.batch])
        elif load.writes and source.random() < load.writes:
            began = clock()
            await cache.set(drawn[place], VALUE)
            record_write(clock() - began)
        else:
            await cache.get(drawn[place])
        turn += 1
        if load.lines and turn % YIELD_EVERY == 0:
            await asyncio.sleep(0)

    return share if load.role == "sharer" else operation


class ClusterSettings(msgspec.Struct):
    store: str
    durability: str


def run_cluster(load: ClusterSettings, parent: Parent) -> None:
    """Run the cluster of `--baseline` until the parent's signal."""
    environment = {"COTERIE_DURABILITY": load.durability}
    with coterie.LocalCluster(3, store=load.store, env=environment) as cluster:
        parent.ready(*cluster.endpoints)
