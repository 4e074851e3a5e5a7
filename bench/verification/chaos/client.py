"""A client process that runs one workload and records its history.

Its only argument is a `ClientConfig` as JSON. A line on standard input asks it to finish. End of
input means that its parent is gone, and it exits at once.
"""

from __future__ import annotations

import asyncio
import os
import random
import sys

import msgspec

from ....clients.aio import AsyncClient
from ..histories.history import Record, Value
from . import workloads
from .log import Log

END_S = 20.0
"""How long operations in flight may take to finish. After that their outcome is unknown."""


class Orders(msgspec.Struct, frozen=True):
    """`name` is unique in the round and `part` numbers the clients of a workload. `began` is the
    start of the round. With `finish` the client runs only the workload's final step."""

    name: str
    workload: str
    part: int
    round: int
    began: int
    finish: bool
    seed: int
    endpoints: list[str]
    file: str
    tasks: int
    session_ttl_s: float


class Work:
    """The context of one workload task. `process` is its name in the history."""

    def __init__(self, orders: Orders, client: AsyncClient, log: Log, task: int) -> None:
        self.process = f"{orders.name}.{task}"
        self.orders = orders
        self.client = client
        self.log = log
        self.task = task
        self.source = random.Random(f"{orders.seed}/{orders.name}/{task}")
        self.ending = asyncio.Event()

    @property
    def goes_on(self) -> bool:
        return not self.ending.is_set()

    def begin(self, key: str, action: str, **arguments: Value) -> Record:
        return self.log.begin(self.process, key, action, **arguments)

    async def rest(self, mean_s: float) -> None:
        """Sleep for a random time, or until the round ends."""
        pause_s = min(self.source.expovariate(1 / mean_s), 10 * mean_s)
        try:
            async with asyncio.timeout(pause_s):
                await self.ending.wait()
        except TimeoutError:
            pass


async def run(orders: Orders) -> None:
    workload = workloads.make(orders.workload)
    log = Log(orders.file)
    asked_to_end = asyncio.Event()
    reader = asyncio.StreamReader()
    loop = asyncio.get_running_loop()
    await loop.connect_read_pipe(lambda: asyncio.StreamReaderProtocol(reader), sys.stdin)

    async def obey() -> None:
        if await reader.readline():
            asked_to_end.set()
            await reader.read()
        os._exit(0)  # the parent is gone

    listening = asyncio.create_task(obey())
    async with AsyncClient(
        orders.endpoints, name=orders.name, session_ttl=orders.session_ttl_s, timeout=5.0
    ) as client:
        works = [Work(orders, client, log, task) for task in range(orders.tasks)]
        if orders.finish:
            await workload.finish(works[0])
            listening.cancel()
            return
        tasks = [asyncio.create_task(workload.work(work)) for work in works]
        ended = asyncio.create_task(asked_to_end.wait())
        # A task ends early only because of a bug. The process then exits with its traceback.
        await asyncio.wait([ended, *tasks], return_when=asyncio.FIRST_COMPLETED)
        for work in works:
            work.ending.set()
        for task in tasks:
            if task.done():
                task.result()
        _, late = await asyncio.wait(tasks, timeout=END_S)
        for task in late:
            task.cancel()
        for result in await asyncio.gather(*tasks, return_exceptions=True):
            if isinstance(result, Exception):
                raise result
        ended.cancel()
    listening.cancel()


if __name__ == "__main__":
    asyncio.run(run(msgspec.json.decode(sys.argv[1], type=Orders)))
