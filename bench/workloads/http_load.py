"""The process that sends the messages and cache operations of `coterie bench http`.

All connections share one queue. Each puts, receives and acknowledges in turn, and a message counts
once its ack is confirmed. In the cache, each connection has its own keys.
"""

from __future__ import annotations

import asyncio
from array import array
from collections.abc import Awaitable, Callable
from functools import partial
from time import perf_counter
from typing import Any

from msgspec.json import decode

from ...clients.aio import AsyncClient
from ...clients.queues.queue import AsyncQueue
from ..harness.loops import WARM_UP_S, Load, Operation, repeat_in_tasks
from ..harness.worker import Parent
from .http_connection import Connection, connect, request

BATCH = 100
BODY_BYTES, VALUE_BYTES = 100, 64
QUOTES = 2
"""A string that is sent as a whole body keeps its quotes."""


class ItemLoad(Load, frozen=True, kw_only=True):
    url: str
    workload: str


async def receive(connection: Connection, most: int) -> Any:
    sent = request("POST", "/queue/bench/receive", {"max": most, "timeout": 30})
    if messages := decode(await connection.request(sent))["messages"]:
        return messages
    raise RuntimeError("a message that was put did not arrive")


async def one_message(connection: Connection, number: int) -> Operation:
    put = request("POST", "/queue/bench", "x" * (BODY_BYTES - QUOTES))

    async def operation() -> None:
        await connection.request(put)
        [message] = await receive(connection, 1)
        path = f"/queue/bench/{message['id']}/ack"
        await connection.request(request("POST", path, {"token": message["token"]}))

    return operation


async def many_messages(connection: Connection, number: int) -> Operation:
    body = {"messages": [{"body": "x" * BODY_BYTES}] * BATCH}
    put = request("POST", "/api/queue/put?name=bench", body)

    async def operation() -> None:
        await connection.request(put)
        left = BATCH
        while left:
            acks = [{"id": m["id"], "token": m["token"]} for m in await receive(connection, left)]
            settle = request("POST", "/api/queue/settle?name=bench", {"ack": acks})
            left -= decode(await connection.request(settle))["settled"]

    return operation


async def one_key(connection: Connection, number: int, *, writes: bool) -> Operation:
    path = f"/cache/bench/{number}"
    write = request("PUT", path, "x" * (VALUE_BYTES - QUOTES))
    await connection.request(write)
    return partial(connection.request, write if writes else request("GET", path))


async def many_keys(connection: Connection, number: int, *, writes: bool) -> Operation:
    keys = [f"{number}/{index}" for index in range(BATCH)]
    entries = [{"key": key, "value": "x" * VALUE_BYTES} for key in keys]
    write = request("POST", "/api/cache/set?name=bench", {"entries": entries})
    read = request("POST", "/api/cache/get?name=bench", {"keys": keys})
    await connection.request(write)
    return partial(connection.request, write if writes else read)


async def many_messages_in_python(queue: AsyncQueue) -> None:
    await queue.put_many([bytes(BODY_BYTES)] * BATCH)
    left = BATCH
    while left:
        messages = await queue.get_many(left, timeout=30)
        await queue.ack_many(messages)
        left -= len(messages)


WORKLOADS: dict[str, Callable[[Connection, int], Awaitable[Operation]]] = {
    "messages": one_message,
    "messages_100": many_messages,
    "get": partial(one_key, writes=False),
    "get_100": partial(many_keys, writes=False),
    "set": partial(one_key, writes=True),
    "set_100": partial(many_keys, writes=True),
}
IN_PYTHON = "python_100"


async def run(load: ItemLoad, parent: Parent) -> tuple[bytes, float]:
    if load.workload == IN_PYTHON:
        async with AsyncClient(load.endpoints, name="bench") as client:
            operation = partial(many_messages_in_python, client.queue("bench"))
            return await _measure([operation] * load.tasks, load.seconds, parent)
    prepare = WORKLOADS[load.workload]
    operations = [await prepare(await connect(load.url), number) for number in load.numbers]
    return await _measure(operations, load.seconds, parent)


async def _measure(
    operations: list[Operation], seconds: float, parent: Parent
) -> tuple[bytes, float]:
    """Return the latencies and the elapsed time. A batch can take much of a short run, so the run
    lasts until the last one has ended."""
    latencies_s = array("d")

    async def timed(operation: Operation) -> None:
        began = perf_counter()
        await operation()
        latencies_s.append(perf_counter() - began)

    await repeat_in_tasks(operations, min(WARM_UP_S, seconds / 4))
    await asyncio.to_thread(parent.ready)
    count = await repeat_in_tasks([partial(timed, each) for each in operations], seconds)
    parent.done()
    return bytes(latencies_s), count.elapsed_s
