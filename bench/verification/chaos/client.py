"""A client process of a run: it works, and writes down what it asked and was told.

Run as a program with one argument, a JSON object of `Orders`. It reads its standard input: a line
tells it to begin nothing new and end, the end of the input (its owner is gone) to end at once.

The law: it never outlives its owner, and tells apart what it was told from what it hopes.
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
"""How long what was begun may take to end; then it stays unknown."""


class Orders(msgspec.Struct, frozen=True):
    """What a client process is told. `name` is unique in the round, `part` counts the clients of a
    workload, `round` the rounds; `began` is when the round did, by `now`. `finish`: do what is left
    to do at its end."""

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
    """What a task of a workload works with. `process` is its name in the history, `source` its own
    chance; `ending` is set when nothing new is to be begun."""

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
        """A pause, cut short at the end."""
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
        os._exit(0)  # nobody waits for what is left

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
        # A task ends by itself only by a defect: then the process does, with its traceback.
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
