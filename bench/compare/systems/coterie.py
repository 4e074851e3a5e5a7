"""A three-node coterie cluster with default settings. Only the mixes use a near cache."""

from __future__ import annotations

import itertools
import threading
from collections.abc import AsyncIterator, Iterator
from contextlib import asynccontextmanager, contextmanager
from importlib.metadata import version
from typing import Any

from ...harness.clusters import temporary_cluster
from .. import workloads as w
from .base import System


class Coterie(System):
    durability = "3 nodes, fsync on a majority before each response, except in volatile rows"
    always_durable = False

    async def start(self) -> None:
        self.version = version("coterie")
        self.cluster = self.stack.enter_context(temporary_cluster("fsync"))
        self.http = self.cluster.http[0]
        async with self.cluster.async_client(timeout=w.WAIT_S) as client:
            await client.cache("bench").set_many(dict.fromkeys(w.KEYS, w.VALUE))

    @contextmanager
    def cache(self, volatile: bool) -> Iterator[Any]:
        with self.cluster.client() as client:
            if volatile:
                yield client.cache("modes", durable=self.always_durable)
            else:
                yield client.cache("bench")

    @asynccontextmanager
    async def async_cache(self, volatile: bool) -> AsyncIterator[Any]:
        async with self.cluster.async_client() as client:
            if not volatile:
                yield client.cache("bench")
                return
            cache = client.cache("modes", near=w.NEAR, durable=self.always_durable)
            await cache.set_many(dict.fromkeys(w.KEYS, w.VALUE))
            keys = w.zipf_keys()  # brings the near cache to its steady state
            for start in range(len(keys) // 2, len(keys), 1_000):
                await cache.get_many(keys[start : start + 1_000])
            yield cache

    def urls(self) -> list[str]:
        return list(self.cluster.endpoints)

    def delete_queue(self, name: str) -> int:
        with self.cluster.client() as client:
            queue = client.queue(name)
            held = queue.qsize()
            queue.delete()
            return held

    def django_backend(self) -> dict[str, Any]:
        backend = "coterie.clients.contrib.django.CoterieCache"
        return {"BACKEND": backend, "LOCATION": self.cluster.endpoints}

    def lock(self, seconds: float) -> float:
        with self.cluster.client() as client:
            return w.lock_rate(client.lock("lock"), seconds)

    def queue(self, seconds: float) -> float:
        def once() -> None:
            queue.put(w.VALUE)
            queue.get(timeout=w.WAIT_S).ack()

        with self.cluster.client() as client:
            queue = client.queue("jobs")
            return w.blocking_rate(once, seconds)

    def put(self, seconds: float) -> float:
        with self.cluster.client() as client:
            queue = client.queue("unread")
            rate = w.blocking_rate(lambda: queue.put(w.VALUE), seconds)
            queue.delete()
            return rate

    def consume(self, seconds: float) -> float:
        def fill(count: int) -> None:
            for start in range(0, count, w.JOBS_PER_SECOND):
                queue.put_many([w.VALUE] * min(w.JOBS_PER_SECOND, count - start))

        def drain(count: int) -> None:
            numbers = itertools.count(1)
            done = threading.Event()
            with queue.consume(lambda _: done.set() if next(numbers) == count else None):
                if not done.wait(w.WAIT_S + 100 * seconds):
                    raise RuntimeError("the worker did not get all jobs")

        with self.cluster.client() as client:
            queue = client.queue("drained")
            return w.drain_rate(fill, drain, seconds)

    @contextmanager
    def filled_queue(self, name: str, bodies: list[bytes]) -> Iterator[None]:
        with self.cluster.client() as client:
            queue = client.queue(name)
            queue.put_many(bodies)
            yield
            queue.delete()

    async def lock_tasks(self, seconds: float) -> float:
        async with self.cluster.async_client() as client:
            return await w.async_lock_rate(client.lock, seconds)

    async def queue_tasks(self, seconds: float) -> float:
        async def once() -> None:
            await queue.put(w.VALUE)
            await (await queue.get(timeout=w.WAIT_S)).ack()

        async with self.cluster.async_client() as client:
            queue = client.queue("jobs")
            return await w.task_rate([once] * w.TASKS, seconds)

    async def queue_latency(self, seconds: float) -> float:
        async def receive() -> tuple[bytes, Any]:
            message = await anext(messages)
            return message.body, message

        async with self.cluster.async_client() as producer, self.cluster.async_client() as consumer:
            messages, put = aiter(consumer.queue("paced")), producer.queue("paced").put
            return await w.delivery_ms(put, receive, lambda message: message.ack(), seconds)

    def pids(self) -> list[int]:
        return [self.cluster.pid(index) for index in range(len(self.cluster.endpoints))]

    async def backlog(self, seconds: float) -> tuple[float, float, float]:
        async def put(count: int) -> int:
            return len(await queue.put_many([w.BACKLOG_BODY] * count, timeout=w.WAIT_S))

        async def take(count: int) -> int:
            messages = await queue.get_many(count, w.WAIT_S)
            await queue.ack_many(messages)
            return len(messages)

        async with self.cluster.async_client(timeout=w.WAIT_S) as client:
            queue = client.queue("backlog")
            return await w.backlog_figures(put, [take] * w.BACKLOG_TASKS, self.heap_bytes, seconds)
