"""A client process of `coterie bench cost`."""

from __future__ import annotations

import asyncio
import itertools
import random
from typing import Literal, TypeAlias

from ...clients.aio import AsyncClient
from ..harness.loops import Load, Operation, measure
from ..harness.worker import Parent
from .lock_load import handover_operation

CACHE = "bench"

Kind: TypeAlias = Literal["idle", "get", "set", "put", "lock"]


class CostLoad(Load, frozen=True, kw_only=True):
    kind: Kind = "idle"
    keys: int
    queues: int
    batch: int
    body_bytes: int


def key_name(number: int) -> str:
    return f"key{number}"


def operation_of(load: CostLoad, client: AsyncClient, number: int) -> Operation:
    source = random.Random(number)
    body = source.randbytes(load.body_bytes)

    def keys() -> list[str]:
        return [key_name(each) for each in source.sample(range(load.keys), load.batch)]

    if load.kind == "idle":
        return lambda: asyncio.sleep(0.1)
    if load.kind == "lock":
        return handover_operation(client, number)
    if load.kind == "put":
        # Each task begins at another queue, so that a short warm-up creates all of them.
        first = number * load.queues // load.tasks
        names = (f"bench/{(first + step) % load.queues}" for step in range(load.queues))
        queues = itertools.cycle([client.queue(name) for name in names])
        if load.batch == 1:
            return lambda: next(queues).put(body)
        return lambda: next(queues).put_many([body] * load.batch)
    cache = client.cache(CACHE)
    if load.kind == "get":
        if load.batch == 1:
            return lambda: cache.get(keys()[0])
        return lambda: cache.get_many(keys())
    if load.batch == 1:
        return lambda: cache.set(keys()[0], body)
    return lambda: cache.set_many(dict.fromkeys(keys(), body))


async def run(load: CostLoad, parent: Parent) -> bytes:
    async with AsyncClient(load.endpoints, name="bench") as client:
        latencies = await measure(
            [operation_of(load, client, n) for n in load.numbers], load, parent
        )
        await asyncio.to_thread(parent.wait)  # The end of a session costs the nodes CPU too.
        return latencies
