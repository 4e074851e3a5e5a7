"""Clients that have read through a near cache and then do nothing, like idle web workers."""

from __future__ import annotations

import asyncio
import contextlib
from collections.abc import Callable, Iterator, Sequence

from ...clients.aio import AsyncClient
from ...nodes.system import raise_descriptor_limit
from ..harness.clusters import WAIT_S
from ..harness.loops import Load
from ..harness.processes import Worker, expect_all
from ..harness.worker import Parent

PROCESSES = 4
KEYS = [f"key{number}" for number in range(100)]
"""Enough for a lease in each partition."""


async def run(load: Load, parent: Parent) -> None:
    """Let each client read its keys at every signal."""
    raise_descriptor_limit()
    clients = [
        AsyncClient(load.endpoints, name=f"bench idle {number}", timeout=WAIT_S)
        for number in load.numbers
    ]
    caches = [client.cache("bench-idle", near=len(KEYS)) for client in clients]
    while True:
        await asyncio.to_thread(parent.wait)
        for cache in caches:
            await cache.get_many(KEYS)
        parent.done()


@contextlib.contextmanager
def idle_caches(endpoints: Sequence[str], count: int) -> Iterator[Callable[[], None]]:
    """Start the clients in other processes. Yields a function that lets each read once."""
    loads = Load(endpoints=list(endpoints), seconds=0, tasks=count).split(PROCESSES)
    with contextlib.ExitStack() as stack:
        workers = [stack.enter_context(Worker(run, load)) for load in loads]

        def read() -> None:
            for worker in workers:
                worker.signal()
            list(expect_all(workers, "done"))

        yield read
