"""The taskiq row: one worker process drains a backlog. On Redis it uses the stream broker, since
the list broker has no acks."""

from __future__ import annotations

import asyncio

from taskiq import AsyncBroker
from taskiq_redis import RedisStreamBroker

from ...clients.contrib.taskiq import CoterieBroker
from .drain import Backlog

SENDERS = 32


def broker_for(backlog: Backlog) -> AsyncBroker:
    kind = RedisStreamBroker if backlog.url.startswith("redis:") else CoterieBroker
    broker: AsyncBroker = kind(backlog.url, queue_name=backlog.queue)
    count = backlog.counter()

    @broker.task("noop")
    async def noop() -> None:
        count()

    return broker


def broker_of_worker() -> AsyncBroker:
    return broker_for(Backlog.of_this_worker())


async def consume_rate(url: str, seconds: float) -> float:
    backlog = Backlog.lasting(url, seconds)
    broker, numbers = broker_for(backlog), iter(range(backlog.size))

    async def send() -> None:
        for _ in numbers:
            await broker.get_all_tasks()["noop"].kiq()

    await broker.startup()
    try:
        await asyncio.gather(*(send() for _ in range(SENDERS)))
    finally:
        await broker.shutdown()
    worker = ("taskiq", "worker", f"{__name__}:broker_of_worker")
    return await asyncio.to_thread(backlog.drain_rate, *worker, "--workers=1", "--log-level=ERROR")
