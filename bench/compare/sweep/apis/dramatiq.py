"""Dramatiq, with one worker process of eight threads."""

from __future__ import annotations

from typing import Any

import dramatiq
from dramatiq.brokers.redis import RedisBroker
from dramatiq.middleware import GroupCallbacks
from dramatiq.rate_limits.backends.redis import RedisBackend as RedisRateLimiterBackend
from dramatiq.results import Results
from dramatiq.results.backends.redis import RedisBackend as RedisResultBackend

from .....clients.contrib import dramatiq as adapter
from .base import WAIT_S, Api, Site

OURS = adapter.CoterieBroker, adapter.CoterieResultBackend, adapter.CoterieRateLimiterBackend
REDIS = RedisBroker, RedisResultBackend, RedisRateLimiterBackend


def actor_for(site: Site) -> Any:
    kinds: Any = OURS if site.is_ours else REDIS
    broker = kinds[0](url=site.url)
    if not site.backlog:
        results, limiter = (kind(url=site.url) for kind in kinds[1:])
        broker.add_middleware(Results(backend=results, store_results=True))  # type: ignore[no-untyped-call]
        broker.add_middleware(GroupCallbacks(limiter))  # type: ignore[no-untyped-call,unused-ignore]
    dramatiq.set_broker(broker)
    return dramatiq.actor(queue_name=site.queue)(site.task())


def set_up_worker() -> None:
    actor_for(Site.of_this_worker())


class Dramatiq(Api):
    @staticmethod
    def worker(site: Site) -> list[str]:
        return ["dramatiq", f"{__name__}:set_up_worker", "--processes=1", "--log-file=/dev/null"]

    async def open(self) -> Api:
        self._task = actor_for(self.site)
        self.stack.callback(self._task.broker.close)
        return self

    def enqueue(self, *arguments: str) -> Any:
        return self._task.send(*arguments)

    def enqueue_with(self, options: dict[str, str], *arguments: str) -> Any:
        return self._task.send_with_options(args=arguments, **options)

    def result(self, sent: Any) -> Any:
        return sent.get_result(block=True, timeout=1000 * WAIT_S)

    def chord(self, texts: list[str]) -> Any:
        kind: Any = dramatiq.group
        group, callback = kind(list(map(self._task.message, texts))), self._task.message("done")
        group.add_completion_callback(callback)
        group.run()
        self.result(callback)
        return list(group.get_results(block=True, timeout=1000 * WAIT_S))
