"""A process of many clients. Its arguments are its name and the nodes.

It reads a burst's name and a node's HTTP URL from each line of its input.
It runs that burst, and then prints the counts of the outcomes as one line of JSON.
"""

from __future__ import annotations

import asyncio
import contextlib
import json
import os
import resource
import sys
from collections import Counter
from collections.abc import Awaitable, Callable
from typing import Any, NamedTuple

import aiohttp

from .....clients.aio import AsyncClient
from .....clients.errors import CoterieError
from ..stepwise.cluster import MIB
from .data import LARGE, LARGE_KEYS, REWRITTEN, REWRITTEN_KEYS, ROWS

CLIENTS = 100
HTTP_CALLERS = 75
TIMEOUT_S = 15.0
CALLER_S = 60.0
"""A caller's part of a burst counts as a timeout after this time."""

OK = "ok"
VALUE = os.urandom(MIB)
BODY = VALUE[:1_000_000]


class Refused(Exception):
    """An HTTP request failed. The argument is its status."""


class Callers:
    """Each method that takes a number is that caller's part of a burst."""

    def __init__(self, name: str, clients: list[AsyncClient]) -> None:
        self._name = name
        self._clients = clients
        self._http: aiohttp.ClientSession

    async def run(self, burst: Burst, url: str) -> Counter[str]:
        connector = aiohttp.TCPConnector(limit=0)
        async with aiohttp.ClientSession(url, connector=connector) as self._http:
            calls = [_outcome(burst.call(self, number)) for number in range(burst.callers)]
            outcomes = Counter(await asyncio.gather(*calls))
        await _outcome(self._clients[0].queue(self._name).purge())  # Failed callers leave messages.
        return outcomes

    async def write(self, number: int) -> None:
        await self._clients[number].cache(REWRITTEN).set(str(number % REWRITTEN_KEYS), VALUE)

    async def write_batch(self, number: int) -> None:
        await self._clients[number].cache(REWRITTEN).set_many(ROWS)

    async def read(self, number: int) -> None:
        await self._clients[number].cache(LARGE).get(str(number % LARGE_KEYS))

    async def pass_message(self, number: int) -> None:
        queue = self._clients[number].queue(self._name)
        await queue.put(BODY, timeout=TIMEOUT_S)
        message = await queue.get(timeout=TIMEOUT_S)
        await message.ack()

    async def publish(self, number: int) -> None:
        await self._clients[number].topic("news").publish(BODY[: MIB // 2])

    async def lock(self, number: int) -> None:
        async with self._clients[number].lock(f"lock{number}", timeout=TIMEOUT_S):
            await asyncio.sleep(0.1)

    async def upload(self, number: int) -> None:
        await self._request("PUT", f"/cache/{REWRITTEN}/{number % REWRITTEN_KEYS}", data=BODY)

    async def download(self, number: int) -> None:
        cache = LARGE if number < LARGE_KEYS else REWRITTEN
        key = number if number < LARGE_KEYS else number % REWRITTEN_KEYS
        await self._request("GET", f"/cache/{cache}/{key}")

    async def receive(self, number: int) -> None:
        """Consume jobs over HTTP. The node stores each response for its `Idempotency-Key`."""
        for _ in range(10):
            await self._clients[number].queue(self._name).put_many([b"x" * 100_000] * 10)
            content = await self._request(
                "POST",
                f"/queue/{self._name}/receive",
                json={"max": 10, "timeout": 5},
                headers={"Idempotency-Key": os.urandom(16).hex()},
            )
            messages = json.loads(content)["messages"]
            rows = [{"id": one["id"], "token": one["token"]} for one in messages]
            if rows:
                path = f"/api/queue/settle?name={self._name}"
                await self._request("POST", path, json={"ack": rows})

    async def _request(self, method: str, path: str, **options: Any) -> bytes:
        async with self._http.request(method, path, **options) as response:
            if response.status >= 300:
                raise Refused(response.status)
            return await response.read()


class Burst(NamedTuple):
    call: Callable[[Callers, int], Awaitable[None]]
    callers: int


BURSTS = {
    "writes": Burst(Callers.write, CLIENTS),
    "batches": Burst(Callers.write_batch, CLIENTS),
    "reads": Burst(Callers.read, CLIENTS),
    "messages": Burst(Callers.pass_message, CLIENTS),
    "topics": Burst(Callers.publish, CLIENTS),
    "locks": Burst(Callers.lock, CLIENTS),
    "uploads": Burst(Callers.upload, HTTP_CALLERS),
    "downloads": Burst(Callers.download, HTTP_CALLERS),
    "receives": Burst(Callers.receive, 4),
}


async def _outcome(call: Awaitable[object]) -> str:
    try:
        await asyncio.wait_for(call, CALLER_S)
    except TimeoutError:
        return "Timeout"
    except CoterieError as error:
        return type(error).__name__
    except Refused as error:
        return f"HTTP {error}"
    except (aiohttp.ClientConnectionError, aiohttp.ClientPayloadError):
        return "disconnected"
    return OK


async def main(name: str, endpoints: list[str]) -> None:
    async with contextlib.AsyncExitStack() as stack:
        clients = [
            await stack.enter_async_context(AsyncClient(endpoints, timeout=TIMEOUT_S))
            for _ in range(CLIENTS)
        ]
        # Nobody reads the subscription, so it drops its oldest messages.
        await stack.enter_async_context(clients[0].topic("news").subscribe(max_length=2))
        callers = Callers(name, clients)
        print("{}", flush=True)
        while line := await asyncio.to_thread(sys.stdin.readline):
            burst, url = line.split()
            print(json.dumps(await callers.run(BURSTS[burst], url)), flush=True)


if __name__ == "__main__":
    descriptors_max = resource.getrlimit(resource.RLIMIT_NOFILE)[1]
    resource.setrlimit(resource.RLIMIT_NOFILE, (descriptors_max, descriptors_max))
    asyncio.run(main(sys.argv[1], sys.argv[2:]))
