"""A batch job that sends far more than the cluster can do.

Its arguments are a load and the endpoints. It prints a line once it has begun, and exits at the end
of its standard input. It overwrites its own keys, so that it does not fill the small disks.
"""

from __future__ import annotations

import asyncio
import os
import sys
import threading
from collections.abc import Sequence
from typing import NamedTuple

from ....clients.aio import AsyncClient
from ....clients.errors import CoterieError

CACHE = "flood"
BACKOFF_S = 0.1


class Load(NamedTuple):
    """Each of `tasks` keeps writing `keys` values per call."""

    tasks: int
    keys: int
    value_bytes: int


LOADS = {
    "single sets": Load(tasks=3_000, keys=1, value_bytes=100),
    "batches": Load(tasks=16, keys=2_000, value_bytes=100),
    "large values": Load(tasks=48, keys=1, value_bytes=500_000),
}

STORED_BYTES = 2_000_000
"""Tasks share their keys, so that the values of a load take no more than this."""


async def _write(client: AsyncClient, load: Load, task: int) -> None:
    prefix = task % (STORED_BYTES // (load.keys * load.value_bytes))
    values = {f"{prefix}/{key}": b"v" * load.value_bytes for key in range(load.keys)}
    cache = client.cache(CACHE)
    while True:
        try:
            await cache.set_many(values)
        except CoterieError:
            await asyncio.sleep(BACKOFF_S)


async def _flood(load: Load, endpoints: Sequence[str]) -> None:
    async with AsyncClient(endpoints, name="flood") as client:
        print("begun", flush=True)
        await asyncio.gather(*(_write(client, load, task) for task in range(load.tasks)))


def _watch_stdin() -> None:
    os.read(0, 1)
    os._exit(0)


if __name__ == "__main__":
    threading.Thread(target=_watch_stdin, daemon=True).start()
    asyncio.run(_flood(LOADS[sys.argv[1]], sys.argv[2:]))
