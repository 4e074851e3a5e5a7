"""The rows `celery`, `dramatiq` and `taskiq`: a new worker drains a backlog of no-op tasks.

The worker reports the times itself, so neither publishing nor its start counts.
"""

from __future__ import annotations

import asyncio
import contextlib
import select
import subprocess
from concurrent.futures import ThreadPoolExecutor
from typing import IO, Any

import msgspec

from ...harness.worker import Parent
from ..systems.base import System
from . import runner, trials
from .apis.base import WAIT_S, Api, Backlog, Site
from .rows import INTERFACES

TASKS_PER_SECOND = {"celery": 2_000, "dramatiq": 4_000, "taskiq": 4_000}
"""By interface, the timed tasks for each second of `--seconds`."""
SENDERS = 32


class DrainLoad(msgspec.Struct):
    interface: str
    site: Site


def rate(interface: str, system: System, seconds: float) -> float:
    """Return the worker's tasks per second."""
    timed = round(seconds * TASKS_PER_SECOND[interface])
    backlog = Backlog(warm_up=timed // 5, size=timed // 5 + timed)
    with (
        runner.site_of(system, backlog) as site,
        runner.process_group(run, DrainLoad(interface, site)) as process,
    ):
        [elapsed_s] = runner.reply(process)
    return timed / elapsed_s


def run(load: DrainLoad, parent: Parent) -> None:
    """Print `done` with the seconds that the timed tasks took."""
    interface, site = INTERFACES[load.interface], load.site
    assert site.backlog is not None
    size = site.backlog.size
    with trials.failure_reported():
        kind = trials.api_class(interface, site)
        trials.complete(_fill(kind, site, interface.is_async, size), interface.is_async)
        with trials.framework_worker(kind, site, subprocess.PIPE) as worker:
            assert worker is not None and worker.stdout is not None
            began, ended = (_next_time(worker.stdout, WAIT_S + size / 100) for _ in range(2))
        print("done", ended - began, flush=True)


async def _fill(kind: type[Api], site: Site, is_async: bool, size: int) -> None:
    async def send() -> None:
        for _ in numbers:
            await api.enqueue()

    numbers = iter(range(size))
    async with contextlib.AsyncExitStack() as stack:
        api: Any = await kind(site, is_async, stack).open()
        if is_async:
            await asyncio.gather(*(send() for _ in range(SENDERS)))
        else:
            api.enqueue()  # Celery must create its producer pool on one thread.
            with ThreadPoolExecutor(SENDERS) as pool:
                list(pool.map(lambda _: api.enqueue(), range(size - 1)))


def _next_time(output: IO[bytes], timeout_s: float) -> float:
    if not select.select([output], [], [], timeout_s)[0] or not (line := output.readline()):
        raise RuntimeError("the worker did not finish its tasks")
    return float(line)
