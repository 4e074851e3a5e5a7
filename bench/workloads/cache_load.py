"""One process of the load of `coterie bench cache`.

The law: it says `ready` when its caches are warm, waits for `go`, does what it was told for the
seconds asked, says `done` with its CPU seconds, and then how it went, as JSON.
"""

from __future__ import annotations

import asyncio
import json
import random
import sys
import time
from collections.abc import Awaitable, Callable
from threading import Thread
from typing import Any, Literal

import msgspec

from ...clients.aio import AsyncClient
from ...clients.sync import Client
from .load import listen
from .zipf import Keys

Role = Literal["dict", "near", "reads", "get_many", "writes", "sharer", "mix"]
VALUE = b"v" * 64
DRAWN = 4_096
"""Keys drawn before the time counts, and taken in turn."""

TURN = 64
"""After so many operations a task with a near cache lets others work: a hit gives nobody a turn."""

REST_S = 0.001
"""A sharer reads all keys anew after so long: it is there to hold them, not to use the machine."""


class CacheLoad(msgspec.Struct, frozen=True):
    """What one process does. `writes`: the part of operations that write. `lines`: of its near
    cache, 0 for none. `batch`: keys of one `get_many`. `seed`: of its keys."""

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
    """One thread that reads as fast as it can; how many operations."""
    clock, count = time.perf_counter, 0
    end = clock() + load.seconds
    while clock() < end:
        for name in names:
            get(name)
        count += len(names)
    return count


def spinning(load: CacheLoad) -> dict[str, Any]:
    """Near hits of a synchronous client, or the look-up in a plain dict beside them."""
    names = [f"k{number}" for number in Keys(load.keys, load.zipf, random.Random(1)).many(DRAWN)]
    if load.role == "dict":
        values = dict.fromkeys(names, VALUE)
        return {"operations": timed(load, lambda: spin(load, values.get, names))}
    with Client(load.endpoints, name="bench near") as client:
        cache = client.cache(load.cache, near=load.lines)
        for name in dict.fromkeys(names):
            cache.get(name)
        before = dict(cache.stats()["near"])
        count = timed(load, lambda: spin(load, cache.get, names))
        return {"operations": count, **change(before, cache.stats()["near"])}


def timed(load: CacheLoad, work: Callable[[], int]) -> int:
    print("ready", flush=True)
    sys.stdin.readline()
    used = time.process_time()
    count = work()
    print(f"done {time.process_time() - used:.3f}", flush=True)
    return count


async def working(load: CacheLoad) -> dict[str, Any]:
    """Tasks that work side by side."""
    go = asyncio.Event()
    Thread(target=listen, args=(asyncio.get_running_loop(), go), daemon=True).start()
    async with AsyncClient(load.endpoints, name=f"bench {load.role}") as client:
        cache = client.cache(load.cache, near=load.lines)
        await cache.get_many([f"k{number}" for number in reversed(range(load.keys))])
        near = client._driver.caches().cacher
        operations = [operation_of(load, cache, number) for number in range(load.tasks)]
        waits: list[float] = []
        print("ready", flush=True)
        await go.wait()
        before = near.status() if near is not None else {}
        counts, used, clock = [0, 0], time.process_time(), time.perf_counter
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
                elif load.lines and turn % TURN == 0:
                    await asyncio.sleep(0)

        await asyncio.gather(*map(work, operations))
        print(f"done {time.process_time() - used:.3f}", flush=True)
        waits.sort()
        p50, p99 = (waits[int(len(waits) * q)] if waits else 0.0 for q in (0.5, 0.99))
        told = change(before, near.status()) if near is not None else {}
        return {
            "operations": sum(counts),
            "writes": counts[1],
            "write_ms_p50": round(p50 * 1000, 3),
            "write_ms_p99": round(p99 * 1000, 3),
            **told,
        }


Operation = Callable[[], Awaitable[tuple[int, int]]]


def operation_of(load: CacheLoad, cache: Any, number: int) -> Operation:
    """What the task of this number repeats: gives (0, reads) or (1, writes)."""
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
    """Hits, misses by cause, and samples since."""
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
    told = spinning(load) if load.role in ("dict", "near") else asyncio.run(working(load))
    print(json.dumps(told), flush=True)


if __name__ == "__main__":
    main()
