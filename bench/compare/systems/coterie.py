"""A three-node coterie cluster with default settings. Only the mixes use a near cache."""

from __future__ import annotations

from functools import partial
from importlib.metadata import version
from itertools import cycle
from typing import Any

from ...clusters import temporary_cluster
from .. import workloads as w
from .base import System


class Coterie(System):
    durability = "3 nodes, fsync on a majority before each response, except in volatile rows"
    always_durable = False

    async def start(self) -> None:
        self.version = version("coterie")
        self.cluster = self.stack.enter_context(temporary_cluster("fsync"))
        async with self.cluster.async_client(timeout=w.WAIT_S) as client:
            await client.cache("bench").set_many(dict.fromkeys(w.KEYS, w.VALUE))

    def celery(self, seconds: float) -> float:
        from ..celery import consume_rate

        return consume_rate(";".join(self.cluster.endpoints).replace("tcp", "coterie"), seconds)

    def get(self, seconds: float) -> float:
        with self.cluster.client() as client:
            cache, keys = client.cache("bench"), cycle(w.zipf_keys())
            return w.blocking_rate(lambda: cache.get(next(keys)), seconds)

    def get_many(self, seconds: float) -> float:
        with self.cluster.client() as client:
            cache, batches = client.cache("bench"), cycle(w.zipf_batches())
            return w.blocking_rate(lambda: cache.get_many(next(batches)), seconds)

    def set(self, seconds: float) -> float:
        with self.cluster.client() as client:
            cache, keys = client.cache("bench"), cycle(w.zipf_keys())
            return w.blocking_rate(lambda: cache.set(next(keys), w.VALUE), seconds)

    def set_volatile(self, seconds: float) -> float:
        with self.cluster.client() as client:
            cache, keys = client.cache("modes", durable=self.always_durable), cycle(w.zipf_keys())
            return w.blocking_rate(lambda: cache.set(next(keys), w.VALUE), seconds)

    async def mix_volatile(self, seconds: float, tasks: int = 1) -> float:
        async with self.cluster.async_client() as client:
            cache = client.cache("modes", near=w.NEAR, durable=self.always_durable)
            await cache.set_many(dict.fromkeys(w.KEYS, w.VALUE))
            keys = w.zipf_keys()  # brings the near cache to its steady state
            for start in range(len(keys) // 2, len(keys), 1_000):
                await cache.get_many(keys[start : start + 1_000])
            return await w.mix_rate(cache, tasks, seconds)

    async def mix_volatile_tasks(self, seconds: float) -> float:
        return await self.mix_volatile(seconds, w.TASKS)

    def django_get(self, seconds: float) -> float:
        backend = "coterie.clients.contrib.django.CoterieCache"
        return w.django_get_rate(backend, self.cluster.endpoints, seconds)

    def lock(self, seconds: float) -> float:
        def once() -> None:
            lock.acquire()
            lock.release()

        with self.cluster.client() as client:
            lock = client.lock("lock")
            return w.blocking_rate(once, seconds)

    def queue(self, seconds: float) -> float:
        def once() -> None:
            queue.put(w.VALUE)
            queue.get(timeout=w.WAIT_S).ack()

        with self.cluster.client() as client:
            queue = client.queue("jobs")
            return w.blocking_rate(once, seconds)

    async def get_tasks(self, seconds: float) -> float:
        async with self.cluster.async_client() as client:
            cache, keys = client.cache("bench"), cycle(w.zipf_keys())
            return await w.task_rate([lambda: cache.get(next(keys))] * w.TASKS, seconds)

    async def get_many_tasks(self, seconds: float) -> float:
        async with self.cluster.async_client() as client:
            cache, batches = client.cache("bench"), cycle(w.zipf_batches())
            return await w.task_rate([lambda: cache.get_many(next(batches))] * w.TASKS, seconds)

    async def lock_tasks(self, seconds: float) -> float:
        async def once(lock: Any) -> None:
            await lock.acquire()
            await lock.release()

        async with self.cluster.async_client() as client:
            calls = [partial(once, client.lock(f"lock{n}")) for n in range(w.LOCK_TASKS)]
            return await w.task_rate(calls, seconds)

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
