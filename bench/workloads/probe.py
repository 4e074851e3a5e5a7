"""A background process that runs lock operations at a fixed rate and timestamps them.

Timestamps are `time.monotonic`, which local processes share. It runs from `ready` until the parent
sends a line.
"""

from __future__ import annotations

import asyncio
import math
import time
from array import array
from collections.abc import Sequence
from typing import NamedTuple

import msgspec

from ...clients.aio import AsyncClient
from ..figures import Recorder, loop_paced, milliseconds
from ..processes import (
    LoadProcess,
    child_main,
    go_signal,
)
from .load import lock_operation

TIMEOUT_S = 60.0


class Pace(msgspec.Struct, frozen=True):
    """`rate` operations per second, spread over `tasks` uncontended locks."""

    endpoints: list[str]
    tasks: int
    rate: float


class Stamped(Recorder):
    """Also records when each operation ended."""

    def __init__(self) -> None:
        super().__init__()
        self.moments_s = array("d")

    def __bytes__(self) -> bytes:
        return bytes(self.moments_s) + bytes(self.latencies_s)

    def record(self, latency_s: float) -> None:
        super().record(latency_s)
        self.moments_s.append(time.monotonic())


async def run(pace: Pace) -> Stamped:
    recorder, stop = Stamped(), go_signal()
    async with AsyncClient(pace.endpoints, name="probe", timeout=TIMEOUT_S) as client:
        now, period_s = time.perf_counter(), pace.tasks / pace.rate
        operations = [lock_operation(client, number) for number in range(pace.tasks)]
        tasks = [
            asyncio.create_task(
                loop_paced(each, recorder, math.inf, now + number / pace.rate, period_s)
            )
            for number, each in enumerate(operations)
        ]
        print("ready", flush=True)
        stopping = asyncio.create_task(stop.wait())
        await asyncio.wait([stopping, *tasks], return_when=asyncio.FIRST_COMPLETED)
        for task in tasks:
            if task.done():
                task.result()  # only an error ends it
            task.cancel()
        await asyncio.gather(*tasks, return_exceptions=True)
    return recorder


class Samples(NamedTuple):
    """The operations of a probe: when each ended and how long it took, in seconds."""

    moments_s: Sequence[float]
    latencies_s: Sequence[float]

    def between(self, start: float, end: float) -> tuple[int, float, float]:
        """Return the count, p99 and maximum (ms) of the operations that overlap the interval."""
        found = sorted(
            latency
            for moment, latency in zip(self.moments_s, self.latencies_s, strict=True)
            if moment >= start and moment - latency <= end
        )
        return len(found), milliseconds(found, 0.99), milliseconds(found, 1.0)


def stop_probe(process: LoadProcess) -> Samples:
    process.go()
    values = array("d", process.output())
    half = len(values) // 2
    return Samples(values[:half], values[half:])


if __name__ == "__main__":
    child_main(run, Pace)
