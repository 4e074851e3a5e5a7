"""Lets a thread make several calls to a cache in one round trip."""

from __future__ import annotations

import asyncio
from collections.abc import Callable, Coroutine
from typing import Any, TypeVar

from ..cache.cache import AsyncCache
from ..runtime.channel import on_loop
from ..runtime.sync_api import blocking
from .connection import GuardedCache

T = TypeVar("T")


class BackgroundCalls:
    """Runs calls to a durable cache as tasks on the client's thread."""

    def __init__(self, guarded: GuardedCache) -> None:
        self._impl, self._channel = self, guarded.cache._channel  # for `blocking` and `on_loop`
        self._cache = AsyncCache(
            self._channel.driver, guarded.cache.name, 0, "linearizable", None, durable=True
        )
        self._call = guarded.breaker.call
        self._tasks: set[asyncio.Task[Any]] = set()

    def start(self, call: Callable[[AsyncCache], Coroutine[Any, Any, T]]) -> Callable[[], T]:
        """Start a call, and return a function that waits for its result."""
        task = self._call(self._start, call)
        return lambda: task.result() if task.done() else self._call(self._wait, task)

    @on_loop()
    async def _create_task(self, call: Callable[[AsyncCache], Any]) -> asyncio.Task[Any]:
        task = asyncio.create_task(call(self._cache))
        self._tasks.add(task)
        task.add_done_callback(self._on_done)
        return task

    def _on_done(self, task: asyncio.Task[Any]) -> None:
        self._tasks.discard(task)
        if not task.cancelled():
            task.exception()  # mark it as retrieved, in case nobody waits

    @on_loop()
    async def _await_task(self, task: asyncio.Task[Any]) -> Any:
        return await task

    @on_loop()
    async def _await_all(self) -> None:
        """Wait for the calls that this process has started so far."""
        loop = asyncio.get_running_loop()
        if own := [task for task in self._tasks if task.get_loop() is loop]:
            await asyncio.wait(own)

    _start = blocking(_create_task)
    _wait = blocking(_await_task)
    wait_for_all = blocking(_await_all)
