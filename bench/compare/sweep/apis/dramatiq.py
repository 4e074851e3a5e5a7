"""Dramatiq with results and group callbacks, and one worker process with eight threads."""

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
    def echo(text: str) -> str:
        return text

    kinds: Any = OURS if site.is_ours else REDIS
    broker, results, limiter = (kind(url=site.url) for kind in kinds)
    broker.add_middleware(Results(backend=results))  # type: ignore[no-untyped-call]
    broker.add_middleware(GroupCallbacks(limiter))  # type: ignore[no-untyped-call,unused-ignore]
    dramatiq.set_broker(broker)
    return dramatiq.actor(store_results=True)(echo)


def set_up_worker() -> None:
    actor_for(Site.of_this_worker())


class Dramatiq(Api):
    @staticmethod
    def worker(site: Site) -> list[str]:
        return ["dramatiq", f"{__name__}:set_up_worker", "--processes=1", "--log-file=/dev/null"]

    async def open(self) -> Api:
        self._echo = actor_for(self.site)
        self.stack.callback(self._echo.broker.close)
        return self

    def enqueue(self, text: str) -> Any:
        return self._echo.send(text)

    def result(self, sent: Any) -> Any:
        return sent.get_result(block=True, timeout=1000 * WAIT_S)

    def chord(self, texts: list[str]) -> Any:
        kind: Any = dramatiq.group
        group, callback = kind(list(map(self._echo.message, texts))), self._echo.message("done")
        group.add_completion_callback(callback)
        group.run()
        self.result(callback)
        return list(group.get_results(block=True, timeout=1000 * WAIT_S))
