"""The load process of `coterie bench cache`. Its output is JSON."""

from __future__ import annotations

import asyncio
import json
import random
import sys
import time
from collections.abc import Awaitable, Callable
from typing import Any, Literal

import msgspec

from ...clients.aio import AsyncClient
from ...clients.sync import Client
from ..processes import (
    go_signal,
    report_done,
    report_ready,
)
from .zipf import Keys

Role = Literal["dict", "near", "reads", "get_many", "writes", "sharer", "mix"]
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


def spin(load: CacheLoad, get: Callable[[str], Any], names: list[str]) -> int:
    """Read in a tight loop and return the number of reads."""
    clock, count = time.perf_counter, 0
    end = clock() + load.seconds
    while clock() < end:
        for name in names:
            get(name)
        count += len(names)
    return count


def run_sync(load: CacheLoad) -> dict[str, Any]:
    """Measure near hits of the sync client, or the dict baseline."""
    names = [f"k{number}" for number in Keys(load.keys, load.zipf, random.Random(1)).many(DRAWN)]
    if load.role == "dict":
        values = dict.fromkeys(names, VALUE)
        return {"operations": timed(lambda: spin(load, values.get, names))}
    with Client(load.endpoints, name="bench near") as client:
        cache = client.cache(load.cache, near=load.lines)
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
    async with AsyncClient(load.endpoints, name=f"bench {load.role}") as client:
        cache = client.cache(load.cache, near=load.lines)
        await cache.get_many([f"k{number}" for number in reversed(range(load.keys))])
        near = client._driver.caches().cacher
        operations = [operation_of(load, cache, number) for number in range(load.tasks)]
        waits: list[float] = []
        used = await report_ready(go)
        before = near.status() if near is not None else {}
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
        reports = change(before, near.status()) if near is not None else {}
        return {
            "operations": sum(counts),
            "writes": counts[1],
            "write_ms_p50": round(p50 * 1000, 3),
            "write_ms_p99": round(p99 * 1000, 3),
            **reports,
        }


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
    reports = run_sync(load) if load.role in ("dict", "near") else asyncio.run(run_async(load))
    print(json.dumps(reports), flush=True)


if __name__ == "__main__":
    main()
