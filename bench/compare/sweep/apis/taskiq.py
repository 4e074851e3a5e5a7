"""taskiq, with one worker process. On Redis it uses the stream broker, which acks."""

from __future__ import annotations

from typing import Any

from taskiq import AsyncBroker
from taskiq_redis import RedisAsyncResultBackend, RedisStreamBroker

from .....clients.contrib.taskiq import CoterieBroker, CoterieResultBackend
from .base import POLL_S, WAIT_S, Api, Site

OURS = CoterieBroker, CoterieResultBackend
REDIS = RedisStreamBroker, RedisAsyncResultBackend


def broker_for(site: Site) -> AsyncBroker:
    async def task(*arguments: Any) -> Any:  # A plain function would run in a thread.
        return body(*arguments)

    body = site.task()
    kind, results = OURS if site.is_ours else REDIS
    broker: AsyncBroker = kind(site.url, queue_name=site.queue)
    if not site.backlog:
        broker = broker.with_result_backend(results(site.url))
    broker.register_task(task, "task")
    return broker


def broker_of_worker() -> AsyncBroker:
    return broker_for(Site.of_this_worker())


class Taskiq(Api):
    @staticmethod
    def worker(site: Site) -> list[str]:
        broker = f"{__name__}:broker_of_worker"
        return ["taskiq", "worker", broker, "--workers=1", "--log-level=ERROR"]

    async def open(self) -> Api:
        broker = broker_for(self.site)
        await broker.startup()
        self.stack.push_async_callback(broker.shutdown)
        self._task = broker.get_all_tasks()["task"]
        return self

    def enqueue(self, *arguments: str) -> Any:
        return self._task.kiq(*arguments)

    def enqueue_with(self, options: dict[str, str], *arguments: str) -> Any:
        return self._task.kicker().with_labels(**options).kiq(*arguments)

    async def result(self, sent: Any) -> Any:
        return (await sent.wait_result(POLL_S, WAIT_S)).return_value
