"""A client process that runs one workload and records its history.

Its only argument is a `ClientConfig` as JSON. A line on standard input asks it to finish. End of
input means that its parent is gone, and it exits at once.

| `api`   | Its tasks run                                                                    |
|---------|----------------------------------------------------------------------------------|
| async   | on one loop, with an `AsyncClient`                                               |
| sync    | on one thread, with a `Client`, which then takes its direct path                 |
| threads | each on its own thread, with one `Client`                                        |
| fork    | as for sync, in turns: in the process, and in a child that inherits its `Client` |
"""

from __future__ import annotations

import asyncio
import contextlib
import itertools
import os
import random
import select
import sys
import threading
import time
from collections.abc import Sequence
from concurrent.futures import FIRST_EXCEPTION, ThreadPoolExecutor, wait
from functools import partial
from typing import Any

import msgspec

from ....clients.aio import AsyncClient
from ....clients.errors import DirtyLost
from ....clients.sync import Client
from . import workloads
from .blocking import BlockingClient, count_direct_calls
from .forking import in_child
from .log import Log
from .workloads.base import ClientConfig, Work

END_S = 60.0
"""How long the tasks may take to finish. After that the outcome of their calls is unknown."""

TURN_S = (0.5, 2.0)
"""How long a forking client, or its child, works at a time."""

TURN_DELAYS = 60
"""A turn is longer by this many link delays."""


class ClientProcess:
    def __init__(self, config: ClientConfig) -> None:
        self._config = config
        self._workload = workloads.WORKLOADS[config.workload]()
        self._log = Log(config.file)
        self._ending = threading.Event()

    def run(self) -> None:
        config, mix = self._config, self._config.mix
        threading.Thread(target=self._watch_stdin, daemon=True).start()
        options: dict[str, Any] = {"session_ttl": mix.session_ttl_s, "timeout": mix.timeout_s}
        if config.api == "async":
            asyncio.run(self._run_async(AsyncClient(config.endpoints, name=config.name, **options)))
            return
        count_direct_calls(self._log)
        with Client(config.endpoints, name=config.name, **options) as client:
            blocking = BlockingClient(client)
            if config.api == "threads":
                self._run_threads(self._works(blocking, config.name, mix.tasks))
            elif config.api == "fork":
                self._run_forks(client, blocking)
            else:
                works = self._works(blocking, config.name, self._workload.tasks_per_thread)
                asyncio.run(self._work(works))

    def _watch_stdin(self) -> None:
        if os.read(0, 100):
            self._ending.set()
            select.select([0], [], [], END_S)
        os._exit(0)

    def _works(self, client: Any, name: str, tasks: int) -> list[Work]:
        return [Work(self._config, client, self._log, n, name, self._ending) for n in range(tasks)]

    async def _work(self, works: Sequence[Work]) -> None:
        await asyncio.gather(*map(self._workload.work, works))

    async def _run_async(self, client: AsyncClient) -> None:
        async with client:
            works = self._works(client, self._config.name, self._config.mix.tasks)
            await (self._workload.finish(works[0]) if self._config.finish else self._work(works))

    def _run_threads(self, works: Sequence[Work]) -> None:
        with ThreadPoolExecutor(len(works)) as pool:
            tasks = [pool.submit(asyncio.run, self._workload.work(work)) for work in works]
            wait(tasks, return_when=FIRST_EXCEPTION)
            self._ending.set()
        for task in tasks:
            task.result()

    def _run_forks(self, client: Client, blocking: BlockingClient) -> None:
        config, tasks = self._config, self._workload.tasks_per_thread
        source = random.Random(f"{config.seed}/{config.round}/{config.name}")

        def take_turn(works: Sequence[Work]) -> None:
            until = time.monotonic() + source.uniform(*TURN_S) + TURN_DELAYS * config.mix.delay_s
            for work in works:
                work.until = until
            asyncio.run(self._work(works))

        def child(number: int) -> None:
            time.sleep(source.uniform(0.0, 0.3))  # Others overwrite the lines that it inherited.
            take_turn(self._works(blocking, f"{config.name}+{number}", tasks))
            with contextlib.suppress(DirtyLost):
                client.close()

        own = self._works(blocking, config.name, tasks)
        for number in itertools.count(1):
            take_turn(own)
            if self._ending.is_set():
                return
            hooks = number % 2 == 0
            self._log.count("forks" if hooks else "forks without Python's hooks")
            in_child(client, partial(child, number), hooks=hooks)


if __name__ == "__main__":
    ClientProcess(msgspec.json.decode(sys.argv[1], type=ClientConfig)).run()
