"""A worker that runs lock operations at a fixed rate and timestamps them, until the next signal.

Timestamps are `time.monotonic`, which local processes share.
"""

from __future__ import annotations

import asyncio
import math
import time
from array import array

from ...clients.aio import AsyncClient
from ..harness.loops import Load, background, paced_loop
from ..harness.worker import Parent
from .lock_load import lock_operation

TIMEOUT_S = 60.0

Samples = list[tuple[float, float]]
"""When each operation ended and how long it took, in seconds."""


async def run(load: Load, parent: Parent) -> Samples:
    # Arrays, since the garbage collector would pause for a growing list of tuples.
    moments_s, latencies_s = array("d"), array("d")

    def record(latency_s: float) -> None:
        latencies_s.append(latency_s)
        moments_s.append(time.monotonic())

    async with AsyncClient(load.endpoints, name="probe", timeout=TIMEOUT_S) as client:
        operations = [lock_operation(client, number) for number in load.numbers]
        async with background([paced_loop(operations, math.inf, load.rate, record)]) as check:
            await asyncio.to_thread(parent.ready)
            check()
    return list(zip(moments_s, latencies_s, strict=True))
