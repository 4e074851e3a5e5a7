"""One Redis server, through redis-py with hiredis. Queues are streams with a consumer group."""

from __future__ import annotations

import time
from collections import deque
from collections.abc import Iterator
from contextlib import contextmanager
from functools import partial
from itertools import cycle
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

    def celery(self, seconds: float) -> float:
        from ..celery import consume_rate

        return consume_rate(f"redis://{HOST}:{self.port}", seconds)

    def get(self, seconds: float) -> float:
        with self._client() as client:
            keys = cycle(w.zipf_keys())
            return w.blocking_rate(lambda: client.get(next(keys)), seconds)

    def get_many(self, seconds: float) -> float:
        with self._client() as client:
            batches = cycle(w.zipf_batches())
            return w.blocking_rate(lambda: client.mget(next(batches)), seconds)

    def set(self, seconds: float) -> float:
        with self._client() as client:
            keys = cycle(w.zipf_keys())
            return w.blocking_rate(lambda: client.set(next(keys), w.VALUE), seconds)

    @contextmanager
    def _without_log(self) -> Iterator[None]:
        with self._client() as client:
            client.config_set("appendonly", "no")
            yield
            client.config_set("appendonly", "yes")
            while (info := client.info())["aof_rewrite_in_progress"] or info[
                "aof_rewrite_scheduled"
            ]:
                time.sleep(0.02)

    def set_volatile(self, seconds: float) -> float:
        with self._without_log():
            return self.set(seconds)

    async def mix_volatile(self, seconds: float, tasks: int = 1) -> float:
        with self._without_log():
            async with self._async_client() as client:
                return await w.mix_rate(client, tasks, seconds)

    async def mix_volatile_tasks(self, seconds: float) -> float:
        return await self.mix_volatile(seconds, w.TASKS)

    def django_get(self, seconds: float) -> float:
        backend = "django.core.cache.backends.redis.RedisCache"
        return w.django_get_rate(backend, f"redis://{HOST}:{self.port}", seconds)

    def lock(self, seconds: float) -> float:
        def once() -> None:
            lock.acquire()
            lock.release()

        with self._client() as client:
            lock = client.lock("lock", timeout=w.WAIT_S)
            return w.blocking_rate(once, seconds)

    def queue(self, seconds: float) -> float:
        def once() -> None:
            client.xadd("jobs", {"body": w.VALUE})
            [(_, [(number, _)])] = client.xreadgroup("workers", "one", {"jobs": ">"}, count=1)
            client.xack("jobs", "workers", number)

        with self._client() as client:
            return w.blocking_rate(once, seconds)

    async def get_tasks(self, seconds: float) -> float:
        async with self._async_client() as client:
            keys = cycle(w.zipf_keys())
            return await w.task_rate([lambda: client.get(next(keys))] * w.TASKS, seconds)

    async def get_many_tasks(self, seconds: float) -> float:
        async with self._async_client() as client:
            batches = cycle(w.zipf_batches())
            return await w.task_rate([lambda: client.mget(next(batches))] * w.TASKS, seconds)

    async def lock_tasks(self, seconds: float) -> float:
        async def once(lock: Any) -> None:
            await lock.acquire()
            await lock.release()

        async with self._async_client() as client:
            locks = [client.lock(f"lock{n}", timeout=w.WAIT_S) for n in range(w.LOCK_TASKS)]
            return await w.task_rate([partial(once, lock) for lock in locks], seconds)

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
