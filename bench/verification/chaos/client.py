"""A client process that runs one workload and records its history.

Its only argument is a `ClientConfig` as JSON. A line on standard input asks it to finish. End of
input means that its parent is gone, and it exits at once.
"""

from __future__ import annotations

import asyncio
import os
import sys

import msgspec

from ....clients.aio import AsyncClient
from . import workloads
from .log import Log
from .workloads.base import ClientConfig, Work

END_S = 20.0
"""How long operations in flight may take to finish. After that their outcome is unknown."""


async def run(config: ClientConfig) -> None:
    workload = workloads.WORKLOADS[config.workload]()
    log = Log(config.file)
    asked_to_end = asyncio.Event()
    reader = asyncio.StreamReader()
    loop = asyncio.get_running_loop()
    await loop.connect_read_pipe(lambda: asyncio.StreamReaderProtocol(reader), sys.stdin)

    async def watch_stdin() -> None:
        if await reader.readline():
            asked_to_end.set()
            await reader.read()
        os._exit(0)  # the parent is gone

    listening = asyncio.create_task(watch_stdin())
    async with AsyncClient(
        config.endpoints, name=config.name, session_ttl=config.session_ttl_s, timeout=5.0
    ) as client:
        works = [Work(config, client, log, task) for task in range(config.tasks)]
        if config.finish:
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
    asyncio.run(run(msgspec.json.decode(sys.argv[1], type=ClientConfig)))
