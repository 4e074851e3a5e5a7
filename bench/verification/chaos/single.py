"""Checks that the cluster serves while one fault lasts.

Overlapping faults may stop the cluster, so they only test safety and recovery. Here one fault is
held alone until a new client, with default timeouts, has used every partition.
"""

from __future__ import annotations

import asyncio
import itertools
import random
import time
from collections.abc import Awaitable, Callable
from functools import partial

from ....clients.aio import AsyncClient
from ....clients.errors import CoterieError
from ....protocols.placement.ring import partition_of
from . import faults
from .log import now
from .mix import PARTITIONS
from .testbed import PROBES, Testbed, wait_until
from .workloads.base import key_in

SERVICE_S = 30.0
"""The probe repeats its failed calls for this long."""

WAIT_S = 5.0
"""How long it waits for a lock or a message, which by default is forever."""

NODES_MIN = 3

FAULTS: dict[str, faults.Fault] = {
    "kill": faults.kill,
    "pause": faults.pause,
    "cut": faults.cut_link,
    "full": faults.full,
    "replace-disks": faults.wipe,
    "overload": faults.overload,
}
"""The faults that the cluster must serve through, by the kind in `--faults` that selects them."""

Step = Callable[[AsyncClient], Awaitable[None]]


def hold(testbed: Testbed, kind: str, source: random.Random) -> float:
    """Inject one fault into a healthy cluster, and probe for as long as it lasts.

    Returns the time of the slowest probe. Raises `Broken`.
    """
    testbed.await_recovered()
    slowest_s = 0.0
    for hold_s in FAULTS[kind](testbed, source):
        failure = f"no service during a single fault ({testbed.timeline[-1].partition(' ')[2]})"
        ends_at = time.monotonic() + hold_s
        slowest_s = _probe(testbed, failure)
        while time.monotonic() < ends_at:
            slowest_s = max(slowest_s, _probe(testbed, failure))
    testbed.await_recovered()
    return slowest_s


def _probe(testbed: Testbed, failure: str) -> float:
    """Complete every step once, and return how long that took."""
    left: dict[str, Step] = {"lock": _use_lock}
    for partition in range(1, PARTITIONS + 1):
        left[f"queue in partition {partition}"] = partial(_use_queue, partition)
        left[f"cache in partition {partition}"] = partial(_use_cache, partition)

    async def run_step(name: str, client: AsyncClient) -> str:
        try:
            await left[name](client)
        except CoterieError as error:
            testbed.events["probe calls repeated"] += 1
            return f"{name}: {error}"
        del left[name]
        return ""

    async def attempt() -> str:
        try:
            async with AsyncClient(testbed.cluster.endpoints, name="probe") as client:
                errors = await asyncio.gather(*(run_step(name, client) for name in left))
        except CoterieError as error:
            return str(error)
        return f"{len(left)} steps failed, such as {next(filter(None, errors))}" if left else ""

    began = time.monotonic()
    wait_until(failure, lambda: asyncio.run(attempt()), timeout_s=SERVICE_S)
    return time.monotonic() - began


async def _use_lock(client: AsyncClient) -> None:
    # A new name, since the session of a failed attempt may still hold the last one.
    async with client.lock(f"{PROBES}/{now()}", timeout=WAIT_S):
        pass


async def _use_queue(partition: int, client: AsyncClient) -> None:
    names = (f"{PROBES}/{number}" for number in itertools.count())
    queue = client.queue(next(n for n in names if partition_of(n, PARTITIONS) == partition))
    await queue.put(b"probe")
    message = await queue.get(timeout=WAIT_S)
    await message.ack()


async def _use_cache(partition: int, client: AsyncClient) -> None:
    cache, key = client.cache(PROBES), key_in([partition], PROBES, "single")
    await cache.set(key, b"probe")
    await cache.get(key)
