"""Storages for `limits`, Flask-Limiter and slowapi. Importing them registers their schemes.

Counts are in a durable cache, so a failover forgets no hit. Windows follow the cluster's clock:
a host with a wrong clock can neither open nor block one for the others.
"""

from __future__ import annotations

import hashlib
import time
from asyncio import to_thread
from typing import Any

from limits.aio import storage as aio
from limits.errors import ConfigurationError
from limits.storage import MovingWindowSupport, SlidingWindowCounterSupport, Storage

from ..errors import CoterieError
from .connection import open_cache
from .windows import CLOCK, Counters, MovingWindow, SlidingWindow

OPTIONS = ("key_prefix", "keys", "name", "timeout")

DEFAULT_PREFIX = "LIMITS"
"""That of the Redis storage."""


class CoterieStorage(Storage, MovingWindowSupport, SlidingWindowCounterSupport):
    """Serves all three strategies. The options are `key_prefix`, `keys`, `name` and `timeout`.

    ```python
    limiter = limits.strategies.FixedWindowRateLimiter(CoterieStorage("coterie://127.0.0.1:7001"))
    allowed = limiter.hit(limits.parse("2/minute"), "user-42")
    ```
    """

    STORAGE_SCHEME = ["coterie"]  # noqa: RUF012

    def __init__(self, uri: str = "coterie://", wrap_exceptions: bool = False, **options: Any):
        super().__init__(uri, wrap_exceptions=wrap_exceptions)
        try:
            if unknown := options.keys() - OPTIONS:
                raise ValueError(f"unknown option {min(unknown)!r}; use {', '.join(OPTIONS)}")
            root = _root(options.pop("key_prefix", DEFAULT_PREFIX))
            guarded = open_cache(uri, {"name": "limits", "durable": True, **options})
        except (TypeError, ValueError) as error:
            raise ConfigurationError(f"coterie storage: {error}") from error
        self.client = guarded.connection.client
        self._counters = Counters(guarded, root)

    @property
    def base_exceptions(self) -> type[Exception]:
        return CoterieError

    def check(self) -> bool:
        try:
            self._counters.read([CLOCK])
        except CoterieError:
            return False
        return True

    def reset(self) -> int:
        return self._counters.reset()

    def clear(self, key: str) -> None:
        self._counters.delete([self._fixed(key), *MovingWindow.names(self._counters, key)])

    def incr(self, key: str, expiry: int, amount: int = 1) -> int:
        return self._counters.incr(self._fixed(key), amount, expiry)

    def get(self, key: str) -> int:
        return int(self._counters.call(self._counters.cache.get, self._fixed(key), 0))

    def get_expiry(self, key: str) -> float:
        return self._counters.seconds_left(self._fixed(key)) + time.time()

    def _fixed(self, key: str) -> str:
        return self._counters.name("count", key)

    def acquire_entry(self, key: str, limit: int, expiry: int, amount: int = 1) -> bool:
        return MovingWindow(self._counters, key, limit, expiry).acquire(amount)

    def get_moving_window(self, key: str, limit: int, expiry: int) -> tuple[float, int]:
        age_s, used = MovingWindow(self._counters, key, limit, expiry).state()
        return time.time() - age_s, used

    def acquire_sliding_window_entry(
        self, key: str, limit: int, expiry: int, amount: int = 1
    ) -> bool:
        return SlidingWindow(self._counters, key, expiry).acquire(limit, amount)

    def get_sliding_window(self, key: str, expiry: int) -> tuple[int, float, int, float]:
        return SlidingWindow(self._counters, key, expiry).state()

    def clear_sliding_window(self, key: str, expiry: int) -> None:
        SlidingWindow(self._counters, key, expiry).clear()


def _root(key_prefix: object) -> str:
    if key_prefix == DEFAULT_PREFIX:
        return "limit/"
    return f"limit-{hashlib.blake2b(str(key_prefix).encode(), digest_size=8).hexdigest()}/"


class AsyncCoterieStorage(aio.Storage, aio.MovingWindowSupport, aio.SlidingWindowCounterSupport):
    """`CoterieStorage` for `limits.aio`. Each call runs in a thread, so that any event loop can
    make it, and so that a cancelled hit still takes its cost back if it is refused.

    ```python
    storage = AsyncCoterieStorage("async+coterie://127.0.0.1:7001")
    limiter = limits.aio.strategies.FixedWindowRateLimiter(storage)
    allowed = await limiter.hit(limits.parse("2/minute"), "user-42")
    ```
    """

    STORAGE_SCHEME = ["async+coterie"]  # noqa: RUF012

    def __init__(
        self, uri: str = "async+coterie://", wrap_exceptions: bool = False, **options: Any
    ):
        super().__init__(uri, wrap_exceptions=wrap_exceptions)
        self._sync = CoterieStorage(uri.replace("async+coterie://", "coterie://"), **options)
        self.client = self._sync.client

    @property
    def base_exceptions(self) -> type[Exception]:
        return CoterieError

    async def check(self) -> bool:
        return await to_thread(self._sync.check)

    async def reset(self) -> int:
        return await to_thread(self._sync.reset)

    async def clear(self, key: str) -> None:
        await to_thread(self._sync.clear, key)

    async def incr(self, key: str, expiry: int, amount: int = 1) -> int:
        return await to_thread(self._sync.incr, key, expiry, amount)

    async def get(self, key: str) -> int:
        return await to_thread(self._sync.get, key)

    async def get_expiry(self, key: str) -> float:
        return await to_thread(self._sync.get_expiry, key)

    async def acquire_entry(self, key: str, limit: int, expiry: int, amount: int = 1) -> bool:
        return await to_thread(self._sync.acquire_entry, key, limit, expiry, amount)

    async def get_moving_window(self, key: str, limit: int, expiry: int) -> tuple[float, int]:
        return await to_thread(self._sync.get_moving_window, key, limit, expiry)

    async def acquire_sliding_window_entry(
        self, key: str, limit: int, expiry: int, amount: int = 1
    ) -> bool:
        return await to_thread(self._sync.acquire_sliding_window_entry, key, limit, expiry, amount)

    async def get_sliding_window(self, key: str, expiry: int) -> tuple[int, float, int, float]:
        return await to_thread(self._sync.get_sliding_window, key, expiry)

    async def clear_sliding_window(self, key: str, expiry: int) -> None:
        await to_thread(self._sync.clear_sliding_window, key, expiry)
