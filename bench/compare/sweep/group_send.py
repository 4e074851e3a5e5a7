"""The Channels row: one process sends to a group whose channels are spread over four others."""

from __future__ import annotations

import asyncio
import contextlib
import secrets
from collections import Counter
from collections.abc import Sequence

import msgspec

from ...harness.loops import repeat_in_tasks
from ...harness.processes import Worker, expect_all
from ...harness.worker import Parent
from ..systems.base import System
from ..workloads import VALUE, WAIT_S
from .apis.channels import layer_for

PROCESSES = 4
CHANNELS = 1_000

BURST = 10
"""Messages until the sender waits for every channel to have them. No channel gets full."""


class GroupLoad(msgspec.Struct):
    """`urls` are coterie's endpoints, or the URL of a Redis server."""

    urls: Sequence[str]
    group: str


async def rate(system: System, seconds: float) -> float:
    """Return the messages per second that reach every channel."""
    load = GroupLoad(system.urls(), secrets.token_hex(8))
    layer = layer_for(load.urls)

    async def burst() -> None:
        for number in range(BURST):
            await layer.group_send(load.group, {"type": "note", "number": number, "value": VALUE})
        list(expect_all(workers, "received"))

    with system.without_log(), contextlib.ExitStack() as stack:
        workers = [stack.enter_context(Worker(receive, load)) for _ in range(PROCESSES)]
        list(expect_all(workers, "ready"))
        for worker in workers:
            worker.signal()
        await burst()  # a warm-up
        bursts = await repeat_in_tasks([burst], seconds)
    await layer.close_pools()
    return BURST * bursts.per_s


async def receive(load: GroupLoad, parent: Parent) -> None:
    layer = layer_for(load.urls)
    channels = [await layer.new_channel() for _ in range(CHANNELS // PROCESSES)]
    for channel in channels:
        await layer.group_add(load.group, channel)
    await asyncio.to_thread(parent.ready)
    received: Counter[int] = Counter()

    async def consume(channel: str) -> None:
        while True:
            number = (await layer.receive(channel))["number"]
            received[number] += 1
            if number == BURST - 1 and received[number] == len(channels):
                assert received.total() == BURST * len(channels), "messages were lost"
                received.clear()
                limit.reschedule(asyncio.get_running_loop().time() + WAIT_S)
                print("received", flush=True)

    async with asyncio.timeout(WAIT_S) as limit:
        await asyncio.gather(*map(consume, channels))
