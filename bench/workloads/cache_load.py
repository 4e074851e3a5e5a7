"""The load process of `coterie bench cache`. Its output is JSON.

It uses only the public API, so that `--baseline` can run it on an earlier release.
"""

from __future__ import annotations

import asyncio
import itertools
import json
import random
import sys
import time
from collections.abc import Awaitable, Callable
from importlib import import_module
from typing import Any, Literal

import msgspec

from ..processes import (
    go_signal,
    report_done,
    report_ready,
)
from .zipf import Keys

coterie = import_module("coterie")

MODES = {"durable": {}, "volatile": {"durable": False}, "write-back": {"write_back": True}}
Role = Literal[
    "dict",
    "near",
    "reads",
    "get_many",
    "writes",
    "sharer",
    "mix",
    "headline",
    "rewrites",
    "cluster",
]
VALUE = b"v" * 64
DRAWN = 4_096
"""Keys drawn before the measurement and then cycled through."""

YIELD_EVERY = 64
"""A near hit never yields to the event loop, so tasks yield after this many operations."""

REST_S = 0.001
"""A sharer pauses between reads: it should hold lines, not use CPU."""


class CacheLoad(msgspec.Struct, frozen=True):
    """`writes` is the fraction of operations that write, `lines` the near cache's size (0 for none)
    and `batch` the keys per `get_many`."""

    role: Role
    endpoints: list[str]
    cache: str
    keys: int
    zipf: float
    seconds: float
    tasks: int = 1
    writes: float = 0.0
    lines: int = 0
    batch: int = 1
    seed: int = 1
    mode: str = "durable"
    cluster: dict[str, Any] = {}
    """Arguments of the `LocalCluster` that the role "cluster" runs."""

    @property
    def value(self) -> bytes:
        return b"v" * 100 if self.role in ("headline", "rewrites") else VALUE


def spin(load: CacheLoad, get: Callable[[str], Any], names: list[str]) -> int:
    """Read in a tight loop and return the number of reads."""
    clock, count = time.perf_counter, 0
    end = clock() + load.seconds
    while clock() < end:
        for name in names:
            get(name)
        count += len(names)
    return count


def rewrite(load: CacheLoad, cache: Any, names: list[str]) -> int:
    """Write in a tight loop, flush, and return the number of writes."""
    clock, count, write, value = time.perf_counter, 0, cache.set, load.value
    end = clock() + load.seconds
    while clock() < end:
        for name in names:
            write(name, value)
        count += len(names)
    cache.flush()
    return round(count * load.seconds / (clock() - end + load.seconds))


def run_sync(load: CacheLoad) -> dict[str, Any]:
    """Measure near hits or local writes of the sync client, or the dict baseline."""
    names = [f"k{number}" for number in Keys(load.keys, load.zipf, random.Random(1)).many(DRAWN)]
    if load.role == "dict":
        values = dict.fromkeys(names, VALUE)
        return {"operations": timed(lambda: spin(load, values.get, names))}
    with coterie.Client(load.endpoints, name="bench near") as client:
        cache = client.cache(load.cache, near=load.lines, **MODES[load.mode])
        if load.role == "rewrites":
            cache.set_many(dict.fromkeys(names, load.value))
            return {"operations": timed(lambda: rewrite(load, cache, names))}
        for name in dict.fromkeys(names):
            cache.get(name)
        before = dict(cache.stats()["near"])
        count = timed(lambda: spin(load, cache.get, names))
        return {"operations": count, **change(before, cache.stats()["near"])}


def timed(work: Callable[[], int]) -> int:
    print("ready", flush=True)
    sys.stdin.readline()
    used = time.process_time()
    count = work()
    report_done(used)
    return count


async def run_async(load: CacheLoad) -> dict[str, Any]:
    """Measure concurrent tasks of the async client."""
    go = go_signal()
    async with coterie.AsyncClient(load.endpoints, name=f"bench {load.role}") as client:
        cache = client.cache(load.cache, near=load.lines, **MODES[load.mode])
        await cache.get_many([f"k{number}" for number in reversed(range(load.keys))])
        operations = [operation_of(load, cache, number) for number in range(load.tasks)]
        waits: list[float] = []
        before = (await cache.stats())["near"]
        used = await report_ready(go)
        counts, clock = [0, 0], time.perf_counter
        end = clock() + load.seconds

        async def work(one: Operation) -> None:
            turn = 0
            while (began := clock()) < end:
                kind, count = await one()
                counts[kind] += count
                if kind:
                    waits.append(clock() - began)
                turn += 1
                if load.role == "sharer":
                    await asyncio.sleep(REST_S)
                elif load.lines and turn % YIELD_EVERY == 0:
                    await asyncio.sleep(0)

        await asyncio.gather(*map(work, operations))
        report_done(used)
        waits.sort()
        p50, p99 = (waits[int(len(waits) * q)] if waits else 0.0 for q in (0.5, 0.99))
        reports = change(before, (await cache.stats())["near"]) if before else {}
        return {
            "operations": sum(counts),
            "writes": counts[1],
            "write_ms_p50": round(p50 * 1000, 3),
            "write_ms_p99": round(p99 * 1000, 3),
            **reports,
        }


async def run_headline(load: CacheLoad) -> dict[str, Any]:
    """Measure skewed reads with evenly spread writes. The tasks share one sequence."""
    go, source, value = go_signal(), random.Random(load.seed), load.value
    names, skewed = [f"k{n}" for n in range(load.keys)], Keys(load.keys, load.zipf, source)
    steps = itertools.cycle(
        [
            (True, source.choice(names)) if source.random() < load.writes else (False, names[key])
            for key in skewed.many(50 * DRAWN)
        ]
    )
    async with coterie.AsyncClient(load.endpoints, name="bench headline") as client:
        cache = client.cache(load.cache, near=load.lines, **MODES[load.mode])
        clock = time.perf_counter

        async def work(end: float) -> int:
            count = 0
            while clock() < end:
                for writes, key in itertools.islice(steps, 16):
                    await (cache.set(key, value) if writes else cache.get(key))
                count += 16
            return count

        async def rate(seconds: float) -> float:
            began = clock()
            counts = await asyncio.gather(*(work(began + seconds) for _ in range(load.tasks)))
            return sum(counts) / (clock() - began)

        await rate(0.2)
        before = (await cache.stats())["near"]
        used = await report_ready(go)
        operations = round(await rate(load.seconds) * load.seconds)
        report_done(used)
        return {"operations": operations, **change(before, (await cache.stats())["near"])}


Operation = Callable[[], Awaitable[tuple[int, int]]]


def operation_of(load: CacheLoad, cache: Any, number: int) -> Operation:
    """Build a task's operation, which returns (0, keys read) or (1, keys written)."""
    every = [f"k{key}" for key in range(load.keys)]
    source = random.Random(f"{load.seed}/{number}")
    drawn = [f"k{key}" for key in Keys(load.keys, load.zipf, source).many(DRAWN)]
    place = 0

    async def operation() -> tuple[int, int]:
        nonlocal place
        if load.role == "sharer":
            await cache.get_many(every)
            return 0, len(every)
        place = (place + load.batch) % (DRAWN - load.batch)
        if load.batch > 1:
            wanted = drawn[place : place + load.batch]
            await cache.get_many(wanted)
            return 0, len(wanted)
        if load.writes and source.random() < load.writes:
            await cache.set(drawn[place], VALUE)
            return 1, 1
        await cache.get(drawn[place])
        return 0, 1

    return operation


def change(before: dict[str, Any], after: dict[str, Any]) -> dict[str, Any]:
    """Subtract two readings of a near cache's counters."""
    misses = {cause: after["misses"][cause] - before["misses"][cause] for cause in after["misses"]}
    hits = after["hits"] - before["hits"]
    reads = hits + sum(misses.values())
    return {
        "hits": hits,
        "misses": misses,
        "hit_rate": round(hits / reads, 4) if reads else 0.0,
        "sampled": after["sampled"] - before["sampled"],
        "stale": after["stale"] - before["stale"],
    }


def main() -> None:
    load = msgspec.json.decode(sys.argv[1].encode(), type=CacheLoad)
    if load.role == "cluster":
        with coterie.LocalCluster(3, **load.cluster) as cluster:
            print("ready", *cluster.endpoints, flush=True)
            sys.stdin.readline()
        return
    if load.role in ("dict", "near", "rewrites"):
        reports = run_sync(load)
    else:
        reports = asyncio.run((run_headline if load.role == "headline" else run_async)(load))
    print(json.dumps(reports), flush=True)


if __name__ == "__main__":
    main()
