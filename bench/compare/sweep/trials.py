"""The process that runs the rows of one interface on one system.

For each row it waits for a signal, warms up, and prints `ready`. For each further signal it runs
one round, and prints `done` with the microseconds per call, of real time and of CPU. After an error
it prints `failed` with the cause.
"""

from __future__ import annotations

import asyncio
import contextlib
import ctypes
import importlib
import os
import resource
import subprocess
import sys
import time
from collections.abc import Coroutine, Iterator
from typing import Any

import msgspec

from ...harness.worker import Parent
from .apis.base import SITE, Api, Site
from .features import FEATURES, Size, Trial
from .rows import CELLS, INTERFACES, Cell, Interface

ROUND_BYTES_MAX = 32_000_000
"""Limits the data that a round prepares, and so its calls."""
GROWTH = 4
"""The most by which the number of calls grows from one run to the next."""

_libc = ctypes.CDLL(None)


class SweepLoad(msgspec.Struct):
    """`servers` are the ids of the system's processes."""

    site: Site
    servers: list[int]
    rows: list[str]
    seconds: float
    pairs: int


class Stopwatch:
    """Measures a block's real time, and the CPU time of the servers and of this process group,
    which includes a framework's worker and the commands that have ended."""

    def __init__(self, servers: list[int]) -> None:
        self._servers = servers
        self.elapsed_s = self.cpu_s = 0.0

    def __enter__(self) -> None:
        self._clocks = list(_cpu_clocks(self._servers))
        self._cpu_before_s = self._cpu_now_s()
        self._began = time.perf_counter()

    def __exit__(self, *_: object) -> None:
        self.elapsed_s = time.perf_counter() - self._began
        self.cpu_s = self._cpu_now_s() - self._cpu_before_s

    def _cpu_now_s(self) -> float:
        ended = resource.getrusage(resource.RUSAGE_CHILDREN)
        return ended.ru_utime + ended.ru_stime + sum(map(time.clock_gettime, self._clocks))


def _cpu_clocks(servers: list[int]) -> Iterator[int]:
    """The times in /proc have steps of 10 ms, which are too coarse for a short round."""
    clock = ctypes.c_int()
    for pid in map(int, filter(str.isdigit, os.listdir("/proc"))):
        with contextlib.suppress(ProcessLookupError):
            is_counted = pid in servers or os.getpgid(pid) == os.getpgrp()
            if is_counted and _libc.clock_getcpuclockid(pid, ctypes.byref(clock)) == 0:
                yield clock.value


def run(load: SweepLoad, parent: Parent) -> None:
    interface = INTERFACES[CELLS[load.rows[0]].interface]
    with failure_reported():
        kind = api_class(interface, load.site)
        with framework_worker(kind, load.site) as worker:
            rows = _run_rows(load, parent, kind, interface.is_async, worker is not None)
            complete(rows, interface.is_async)


def api_class(interface: Interface, site: Site) -> type[Api]:
    """Import the class, and clear the variables that would send its load to the caller's own
    servers."""
    for variable in [one for one in os.environ if one.startswith(("COTERIE_", "CELERY_"))]:
        del os.environ[variable]
    path = interface.api if site.is_ours else interface.peer_api or interface.api
    module, name = path.split(".")
    kind: type[Api] = getattr(importlib.import_module(f".apis.{module}", __package__), name)
    return kind


@contextlib.contextmanager
def failure_reported() -> Iterator[None]:
    try:
        yield
    except Exception as error:
        print("failed", " ".join(f"{type(error).__name__}: {error}".split()), flush=True)


def complete(coroutine: Coroutine[Any, Any, None], is_async: bool) -> None:
    if is_async:
        asyncio.run(coroutine)
    else:
        with contextlib.suppress(StopIteration):
            coroutine.send(None)


@contextlib.contextmanager
def framework_worker(
    kind: type[Api], site: Site, stdout: int = subprocess.DEVNULL
) -> Iterator[subprocess.Popen[bytes] | None]:
    if not (arguments := kind.worker(site)):
        yield None
        return
    worker = subprocess.Popen(
        [sys.executable, "-P", "-W", "ignore", "-m", *arguments],
        env=os.environ | {SITE: msgspec.json.encode(site).decode()},
        stdin=subprocess.DEVNULL,
        stdout=stdout,
        bufsize=0,  # `select` would not see a buffered line.
    )
    yield worker  # After an error, the runner kills the process group.
    worker.terminate()
    worker.wait()


async def _run_rows(
    load: SweepLoad, parent: Parent, kind: type[Api], is_async: bool, has_worker: bool
) -> None:
    async def signalled() -> None:
        await asyncio.to_thread(parent.wait) if is_async else parent.wait()

    await signalled()
    for row in load.rows:
        async with contextlib.AsyncExitStack() as stack:
            api = kind(load.site, is_async, stack)
            rounds = Rounds(CELLS[row], api, await api.open(), load)
            if has_worker:
                await rounds.wait_for_worker()
            await rounds.warm_up()
            print("ready", flush=True)
            for _ in range(load.pairs):
                await signalled()
                print("done", *await rounds.run(), flush=True)
            await signalled()  # Closing would take CPU from another system's round.


class Rounds:
    """Runs one row. Each run sets the number of calls that the next one needs to last `seconds`."""

    def __init__(self, cell: Cell, api: Api, plain: Any, load: SweepLoad) -> None:
        self._cell, self._apis, self._seconds = cell, (api, plain), load.seconds
        self._watch = Stopwatch(load.servers)
        self._count = 1

    async def wait_for_worker(self) -> None:
        await FEATURES["task"].run(Trial(*self._apis, Size(""), 1, self._watch))

    async def warm_up(self) -> None:
        """Run until twice as many calls would no longer fit into a round."""
        await self.run()  # The first run may connect, so its time says little.
        count = 0
        while self._count >= 2 * count:
            count = self._count
            await self.run()

    async def run(self) -> tuple[float, float]:
        size, count, watch = self._cell.size, self._count, self._watch
        await self._cell.feature.run(Trial(*self._apis, size, count, watch))
        fitting = round(count * self._seconds / watch.elapsed_s)
        most = ROUND_BYTES_MAX // (size.items * size.bytes)
        self._count = max(1, min(fitting, most, GROWTH * count))
        return 1e6 * watch.elapsed_s / count, 1e6 * watch.cpu_s / count
