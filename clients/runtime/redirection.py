"""Points the clients that were given no endpoints to a test's cluster, and back.

The environment reaches only new clients. One that exists, as at module level, has read it before,
and may be connected. So it is closed and reopened, which also empties its near caches and ends its
workers: nothing that was meant for one cluster is sent to the other.
"""

from __future__ import annotations

import asyncio
import contextlib
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from weakref import WeakKeyDictionary

from msgspec.structs import replace

from ..settings import Settings
from . import forks
from .driver import Driver
from .handle import Handle, with_default_endpoints

REOPEN_S = 30.0
"""How long an async client's loop may take to close it."""


@contextlib.contextmanager
def redirected_to(cluster: Settings) -> Iterator[None]:
    """Use the endpoints and keys of `cluster`. A client that is made meanwhile keeps its own."""
    before = WeakKeyDictionary({one: one.settings for one in list(with_default_endpoints)})
    try:
        for handle in list(before):
            _move(handle, replace(handle.settings, endpoints=cluster.endpoints, keys=cluster.keys))
        yield
    finally:
        for handle in list(with_default_endpoints):
            _move(handle, before.get(handle, handle.settings))


def _move(handle: Handle, settings: Settings) -> None:
    forks.check()
    handle.settings = settings
    if handle.closed:  # `with client` applies them.
        return
    if handle.driver.core is None:
        handle.enter()
    elif handle.thread is not None:
        handle.thread.close()
        handle.enter()
    elif (loop := _running_loop_of(handle.driver)) is not None:
        asyncio.run_coroutine_threadsafe(_reopen(handle), loop).result(REOPEN_S)
    else:
        with ThreadPoolExecutor(1) as pool:  # This thread's own loop must stay as it is.
            pool.submit(asyncio.run, _reopen(handle)).result()


def _running_loop_of(driver: Driver) -> asyncio.AbstractEventLoop | None:
    return driver.loop if driver.loop is not None and driver.loop.is_running() else None


async def _reopen(handle: Handle) -> None:
    await handle.driver.close()
    handle.enter()
