"""The package `limits`, blocking or async. The peer is its Redis storage, through redis-py."""

from __future__ import annotations

from typing import Any

import limits.aio.strategies

from .....clients.contrib import limits as adapter  # noqa: F401  (registers the URL scheme)
from .base import Api, result_of


class Limits(Api):
    async def open(self) -> Api:
        url = f"async+{self.site.url}" if self.is_async else self.site.url
        options = {"implementation": "redispy"} if url.startswith("async+redis") else {}
        self._storage = limits.storage.storage_from_string(url, **options)
        return self

    def limiter(self, strategy: str, per_day: int) -> Any:
        """Return a function that makes a hit on a key, and one that counts the hits left to it."""

        async def left(key: str) -> Any:
            return (await result_of(limiter.get_window_stats(limit, key))).remaining

        strategies: Any = limits.aio.strategies if self.is_async else limits.strategies
        limiter = strategies.STRATEGIES[strategy](self._storage)
        limit = limits.RateLimitItemPerDay(per_day)
        return (lambda key: limiter.hit(limit, key)), left
