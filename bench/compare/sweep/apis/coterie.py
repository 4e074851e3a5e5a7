"""coterie through `Client` or `AsyncClient`."""

from __future__ import annotations

import asyncio
import itertools
import threading
from collections.abc import Callable
from contextlib import AsyncExitStack
from typing import Any

from .....clients.aio import AsyncClient
from .....clients.sync import Client
from ....harness.loops import warm_up
from .base import WAIT_S, Api, Awaited, result_of

CACHE = "sweep"


class Coterie(Api):
    async def open(self) -> Api:
        self.client = await self._connect(self.stack)
        self.cache = self.client.cache(CACHE)
        self._queues: dict[str, Any] = {}
        self._topics: dict[str, Any] = {}
        if not self.is_async:  # A short row makes too few calls to reach its full speed.
            keys = (f"absent{number}" for number in itertools.count())
            warm_up(lambda: self.cache.get(next(keys)))
        return self

    async def _connect(self, stack: AsyncExitStack) -> Any:
        if self.is_async:
            return await stack.enter_async_context(AsyncClient(self.site.urls))
        return stack.enter_context(Client(self.site.urls))

    def __getattr__(self, name: str) -> Any:
        """The features' cache calls are those of coterie's cache."""
        return getattr(vars(self)["cache"], name)

    async def update(self, key: str, value: bytes) -> Any:
        entry = await result_of(self.cache.get_with_meta(key))
        return await result_of(self.cache.cas(key, value, entry.version))

    def memoized(self, function: Callable[[str], bytes]) -> Any:
        async def awaitable(key: str) -> bytes:  # A plain function would run in a thread.
            return function(key)

        memoize = self.cache.memoize(WAIT_S, key=lambda key: key)
        return memoize(awaitable if self.is_async else function)

    def lock(self, name: str, kind: str) -> Any:
        if kind == "semaphore":
            return self.client.semaphore(name)
        return self.client.lock(name, shared=kind == "shared")

    async def first_lock(self, name: str) -> Any:
        async with AsyncExitStack() as stack:
            lock = Awaited((await self._connect(stack)).lock(name))
            acquired = await lock.acquire()
            await lock.release()
            return acquired

    def _queue(self, name: str) -> Any:
        if name not in self._queues:
            self._queues[name] = self.client.queue(name)
        return self._queues[name]

    async def create_queue(self, name: str) -> None:
        """The first put creates it."""
        queue = Awaited(self._queue(name))
        await queue.put(b"")
        await queue.purge()

    def put(self, name: str, body: bytes, delay: float = 0, key: str | None = None) -> Any:
        return self._queue(name).put(body, delay=delay, key=key)

    def put_many(
        self, name: str, bodies: list[bytes], delay: float = 0, group: str | None = None
    ) -> Any:
        return self._queue(name).put_many(bodies, delay=delay, group=group)

    async def take(self, name: str) -> Any:
        message = await result_of(self._queue(name).get(timeout=WAIT_S))
        await result_of(message.ack())
        return message.body

    async def consume(self, name: str, count: int, most: int) -> list[bytes]:
        """The client chooses its own prefetch, so it ignores `most`."""
        bodies: list[bytes] = []
        received: Any = asyncio.Event() if self.is_async else threading.Event()

        def handle(message: Any) -> None:
            bodies.append(message.body)
            if len(bodies) == count:
                received.set()

        async def handle_async(message: Any) -> None:
            handle(message)

        if self.is_async:
            async with self._queue(name).consume(handle_async):
                await asyncio.wait_for(received.wait(), WAIT_S)
        else:
            with self._queue(name).consume(handle):
                received.wait(WAIT_S)
        return bodies

    async def find(self, name: str, key: str) -> Any:
        return (await result_of(self._queue(name).find(key=key))).body

    def cancel(self, name: str, key: str) -> Any:
        return self._queue(name).cancel(key=key)

    def put_group(self, name: str, group: str, bodies: list[bytes]) -> Any:
        return self.put_many(name, bodies, group=group)

    def cancel_group(self, name: str, group: str) -> Any:
        return self._queue(name).cancel(group=group)

    async def largest_groups(self, name: str, count: int) -> list[str]:
        return [one.name for one in await result_of(self._queue(name).groups(count))]

    def reschedule(self, name: str, key: str, delay: float) -> Any:
        return self._queue(name).reschedule(key=key, delay=delay)

    async def delete_queue(self, name: str) -> int:
        queue = Awaited(self._queue(name))
        stats = await queue.stats()
        await queue.delete()
        return int(stats["ready"] + stats["delayed"] + stats["leased"])

    def publish(self, name: str, body: bytes) -> Any:
        if name not in self._topics:
            self._topics[name] = self.client.topic(name)
        return self._topics[name].publish(body)

    async def subscribe(self, name: str, stack: AsyncExitStack) -> Any:
        async def receive() -> Any:
            return (await result_of(messages.get(timeout=WAIT_S))).body

        messages = await result_of((await self._connect(stack)).topic(name).subscribe())
        return receive
