"""Three NATS servers, through nats-py. Queues are JetStream work queues with three replicas."""

from __future__ import annotations

import asyncio
from functools import partial, partialmethod
from typing import Any

import nats

from ....nodes.ports import find_free
from .. import workloads as w
from .base import HOST, System, version_of


class Nats(System):
    durability = "3 servers, file storage on a majority, no fsync before the response"

    async def start(self) -> None:
        self.version = version_of("nats-server")
        ports = find_free(6)
        self.port = ports[0]
        routes = [f"nats://{HOST}:{port}" for port in ports[3:]]
        for n, route in enumerate(routes):
            self.spawn(
                f"nats-server --name s{n} --addr {HOST} --port {ports[n]} --jetstream --store_dir ."
                f" --cluster_name bench --cluster {route} --routes {','.join(routes)}"
            )
        await self.wait_until_ready(self._create_streams)

    async def _create_streams(self) -> None:
        async with await self._connect() as client:
            streams = client.jetstream(timeout=1)
            for name, push_to in (("jobs", None), ("paced", "deliveries"), ("backlog", None)):
                await streams.add_stream(name=name, num_replicas=3, retention="workqueue")
                await streams.add_consumer(name, durable_name="workers", deliver_subject=push_to)

    async def _connect(self) -> Any:
        async def ignore(error: Exception) -> None:
            """The default logs a traceback for each refused connection during start-up."""

        url = f"nats://{HOST}:{self.port}"
        return await nats.connect(
            url, error_cb=ignore, max_reconnect_attempts=1, reconnect_time_wait=0.05
        )

    async def queue(self, seconds: float, tasks: int = 1) -> float:
        async def once(subscription: Any) -> None:
            await streams.publish("jobs", w.VALUE)
            [message] = await subscription.fetch(1, timeout=w.WAIT_S)
            await message.ack_sync(w.WAIT_S)

        async with await self._connect() as client:
            streams = client.jetstream(timeout=w.WAIT_S)
            pulls = [await streams.pull_subscribe_bind("workers", "jobs") for _ in range(tasks)]
            return await w.task_rate([partial(once, pull) for pull in pulls], seconds)

    queue_tasks = partialmethod(queue, tasks=w.TASKS)

    async def queue_latency(self, seconds: float) -> float:
        async def receive() -> tuple[bytes, Any]:
            message = await anext(messages)
            return message.data, message

        async with await self._connect() as producer, await self._connect() as consumer:
            messages = (await consumer.subscribe("deliveries")).messages
            put = partial(producer.jetstream(timeout=w.WAIT_S).publish, "paced")
            return await w.delivery_ms(put, receive, lambda one: one.ack_sync(w.WAIT_S), seconds)

    async def backlog(self, seconds: float) -> tuple[float, float, float]:
        async def put(count: int) -> int:
            await asyncio.gather(
                *(streams.publish("backlog", w.BACKLOG_BODY) for _ in range(count))
            )
            return count

        async def take(subscription: Any, count: int) -> int:
            *others, last = await subscription.fetch(count, timeout=w.WAIT_S)
            for message in others:
                await message.ack()
            await last.ack_sync(w.WAIT_S)  # one confirmation per batch, as with `ack_many`
            return len(others) + 1

        async with await self._connect() as client:
            streams = client.jetstream(timeout=w.WAIT_S)
            takes = [
                partial(take, await streams.pull_subscribe_bind("workers", "backlog"))
                for _ in range(w.BACKLOG_TASKS)
            ]
            return await w.backlog_figures(put, takes, self.heap_bytes, seconds)
