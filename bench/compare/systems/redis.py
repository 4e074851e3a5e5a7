"""One Redis server, through redis-py with hiredis. Queues are streams with a consumer group."""

from __future__ import annotations

import time
from collections import deque
from collections.abc import AsyncIterator, Iterator
from contextlib import asynccontextmanager, contextmanager, nullcontext
from functools import partial
from types import SimpleNamespace
from typing import Any

import hiredis  # noqa: F401  (without it, redis-py silently uses a slower parser)
import redis.asyncio

from ....nodes.ports import find_free
from .. import workloads as w
from .base import HOST, System, version_of


class Redis(System):
    durability = (
        "1 server, no replica, fsync before each response (appendfsync always); "
        "no log in volatile rows"
    )

    async def start(self) -> None:
        self.version = version_of("redis-server")
        [self.port] = find_free(1)
        self.spawn(
            f"redis-server --bind {HOST} --port {self.port} --appendonly yes --appendfsync always"
        )
        async with self._async_client() as client:
            await self.wait_until_ready(client.ping)
            await client.config_set("save", "")
            await client.mset(dict.fromkeys(w.KEYS, w.VALUE))
            for stream in ("jobs", "paced"):
                await client.xgroup_create(stream, "workers", mkstream=True)

    def _client(self) -> Any:
        return redis.Redis(host=HOST, port=self.port)

    def _async_client(self) -> Any:
        return redis.asyncio.Redis(host=HOST, port=self.port, max_connections=10_000)

    @contextmanager
    def without_log(self) -> Iterator[None]:
        with self._client() as client:
            client.config_set("appendonly", "no")
            yield
            client.config_set("appendonly", "yes")
            while (info := client.info())["aof_rewrite_in_progress"] or info[
                "aof_rewrite_scheduled"
            ]:
                time.sleep(0.02)

    @contextmanager
    def cache(self, volatile: bool) -> Iterator[Any]:
        with self.without_log() if volatile else nullcontext(), self._client() as client:
            yield SimpleNamespace(get=client.get, get_many=client.mget, set=client.set)

    @asynccontextmanager
    async def async_cache(self, volatile: bool) -> AsyncIterator[Any]:
        with self.without_log() if volatile else nullcontext():
            async with self._async_client() as client:
                yield SimpleNamespace(get=client.get, get_many=client.mget, set=client.set)

    def urls(self) -> list[str]:
        return [f"redis://{HOST}:{self.port}"]

    def delete_queue(self, name: str) -> int:
        with self._client() as client:
            held: int = client.xlen(name)
            client.delete(name)
            return held

    def django_backend(self) -> dict[str, Any]:
        backend = "django.core.cache.backends.redis.RedisCache"
        return {"BACKEND": backend, "LOCATION": f"redis://{HOST}:{self.port}"}

    def lock(self, seconds: float) -> float:
        with self._client() as client:
            return w.lock_rate(client.lock("lock", timeout=w.WAIT_S), seconds)

    def queue(self, seconds: float) -> float:
        def once() -> None:
            client.xadd("jobs", {"body": w.VALUE})
            [(_, [(number, _)])] = client.xreadgroup("workers", "one", {"jobs": ">"}, count=1)
            client.xack("jobs", "workers", number)

        with self._client() as client:
            return w.blocking_rate(once, seconds)

    async def lock_tasks(self, seconds: float) -> float:
        async with self._async_client() as client:
            return await w.async_lock_rate(partial(client.lock, timeout=w.WAIT_S), seconds)

    async def queue_tasks(self, seconds: float) -> float:
        async def once() -> None:
            await client.xadd("jobs", {"body": w.VALUE})
            [(_, [(number, _)])] = await client.xreadgroup("workers", "one", {"jobs": ">"}, count=1)
            await client.xack("jobs", "workers", number)

        async with self._async_client() as client:
            return await w.task_rate([once] * w.TASKS, seconds)

    async def queue_latency(self, seconds: float) -> float:
        fetched: deque[Any] = deque()

        async def receive() -> tuple[bytes, Any]:
            if not fetched:
                [(_, messages)] = await client.xreadgroup("workers", "one", {"paced": ">"}, block=0)
                fetched.extend(messages)
            number, fields = fetched.popleft()
            return fields[b"body"], number

        async with self._async_client() as client:
            ack = partial(client.xack, "paced", "workers")
            return await w.delivery_ms(
                lambda body: client.xadd("paced", {"body": body}), receive, ack, seconds
            )
