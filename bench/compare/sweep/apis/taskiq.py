"""taskiq with results, and one worker process. On Redis it uses the stream broker, which acks."""

from __future__ import annotations

from typing import Any

from taskiq import AsyncBroker
from taskiq_redis import RedisAsyncResultBackend, RedisStreamBroker

from .....clients.contrib.taskiq import CoterieBroker, CoterieResultBackend
from .base import POLL_S, WAIT_S, Api, Site


def broker_for(site: Site) -> AsyncBroker:
    async def echo(text: str) -> str:
        return text

    broker: AsyncBroker
    if site.is_ours:
        broker = CoterieBroker(site.url).with_result_backend(CoterieResultBackend(site.url))
    else:
        broker = RedisStreamBroker(site.url).with_result_backend(RedisAsyncResultBackend(site.url))
    broker.register_task(echo, "echo")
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
        self._echo = broker.get_all_tasks()["echo"]
        return self

    def enqueue(self, text: str) -> Any:
        return self._echo.kiq(text)

    async def result(self, sent: Any) -> Any:
        return (await sent.wait_result(POLL_S, WAIT_S)).return_value
