"""Lets a caller sleep until a result may have been stored.

A result can be in two caches, and in parts. So the watches only end the caller's sleep, and the
caller reads the result in its own way.
"""

from __future__ import annotations

import asyncio
import contextlib
from typing import Self

from ....bus.timers import monotonic, sleep, timeout
from ...cache.cache import AsyncCache, Cache
from ...errors import CoterieError
from ...runtime.channel import on_loop
from ...runtime.sync_api import blocking

REREAD_S = 5.0
"""A watch waits out an outage. So that its caller can report one, it reads this often anyway."""

RETRY_S = 0.1
"""The pause after a watch was refused."""


class Changes:
    """Watches keys of one client's caches, from the first wait until the end of its `with` block.

    Read the keys before the first wait. A caller that finds its result then pays for no watch.
    """

    def __init__(self, *keys: tuple[Cache | AsyncCache, str]) -> None:
        self._impl = self  # for `blocking`
        self._channel = keys[0][0]._channel
        self._names = [(cache.name, key) for cache, key in keys]
        self._changed = asyncio.Event()
        self._tasks: list[asyncio.Task[None]] = []
        self._reread_at = monotonic() + REREAD_S
        self._closed = False

    def __enter__(self) -> Self:
        return self

    def __exit__(self, *_: object) -> None:
        self._closed = True
        for task in self._tasks:
            with contextlib.suppress(RuntimeError):  # the client has closed
                task.get_loop().call_soon_threadsafe(task.cancel)

    @on_loop()
    async def wait_async(self, seconds: float) -> bool:
        """Sleep for up to `seconds`. Return whether the caller should read the keys again."""
        if not self._tasks:
            self._tasks = [asyncio.create_task(self._follow(*name)) for name in self._names]
        if self._closed:  # A signal interrupted the caller before this began.
            self.__exit__()
        with contextlib.suppress(TimeoutError):
            async with timeout(min(seconds, self._reread_at - monotonic())):
                await self._changed.wait()
        if not self._changed.is_set() and monotonic() < self._reread_at:
            return False
        self._changed.clear()
        self._reread_at = monotonic() + REREAD_S
        return True

    wait = blocking(wait_async)

    async def _follow(self, cache: str, key: str) -> None:
        values = AsyncCache(self._channel.driver, cache, 0, "linearizable", None).watch(key)
        is_first = True
        while True:
            try:
                if await anext(values) is not None or not is_first:
                    self._changed.set()
                is_first = False
            except CoterieError:  # If the cause matters, the caller's read raises it.
                self._changed.set()
                await sleep(RETRY_S)
