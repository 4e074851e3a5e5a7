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

from ..cache.counts import Count
from ..cache.requests import TTL_MAX_S
from ..errors import CoterieError
from ._shared.connection import open_cache
from ._shared.migration.windows import OldWindows
from ._shared.names import valid_name

OPTIONS = ("key_prefix", "keys", "name", "timeout")

DEFAULT_PREFIX = "LIMITS"
"""That of the Redis storage."""

FIXED, MOVING, SLIDING = "count", "moving", "sliding"
"""The part of a key's name that says which strategy it serves."""

NO_LIMIT = 2**63 - 1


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
        self._cache, self._call, self._root = guarded.cache, guarded.breaker.call, root
        self._old = OldWindows(guarded.cache, root)

    @property
    def base_exceptions(self) -> type[Exception]:
        return CoterieError

    def check(self) -> bool:
        try:
            self._call(self._cache.get, "check")
        except CoterieError:
            return False
        return True

    def reset(self) -> int:
        return self._call(self._cache.delete_prefix, self._root)

    def clear(self, key: str) -> None:
        names = [self._name(FIXED, key), self._name(MOVING, key)]
        self._call(self._cache.delete_many, names + self._call(self._old.moving_names, key))

    def incr(self, key: str, expiry: int, amount: int = 1) -> int:
        ttl = min(expiry, TTL_MAX_S)
        return self._call(self._cache.incr, self._name(FIXED, key), amount, ttl=ttl)

    def get(self, key: str) -> int:
        return int(self._call(self._cache.get, self._name(FIXED, key), 0))

    def get_expiry(self, key: str) -> float:
        try:
            return time.time() + (self._call(self._cache.ttl, self._name(FIXED, key)) or 0.0)
        except KeyError:
            return time.time()

    def acquire_entry(self, key: str, limit: int, expiry: int, amount: int = 1) -> bool:
        room = limit - self._call(self._old.moving_total, key)
        return amount <= room and self._count(MOVING, key, expiry, amount, room).counted

    def get_moving_window(self, key: str, limit: int, expiry: int) -> tuple[float, int]:
        count = self._count(MOVING, key, expiry)
        total, reset_s = count.total, count.reset if count.total else expiry
        if old_total := self._call(self._old.moving_total, key):
            total += old_total
            reset_s = min(reset_s, self._call(self._old.moving_reset_s, key))
        return time.time() + reset_s - expiry, min(limit, total)

    def acquire_sliding_window_entry(
        self, key: str, limit: int, expiry: int, amount: int = 1
    ) -> bool:
        room = limit - self._call(self._old.sliding, key, expiry).total
        return amount <= room and self._count(SLIDING, key, expiry, amount, room).counted

    def get_sliding_window(self, key: str, expiry: int) -> tuple[int, float, int, float]:
        count, old = self._count(SLIDING, key, expiry), self._call(self._old.sliding, key, expiry)
        if not (reset_s := count.reset or old.reset_s):
            return 0, 0.0, 0, 0.0
        weighed = count.previous * round(reset_s * 1e6) // round(min(expiry, TTL_MAX_S) * 1e6)
        current = count.total - weighed + old.total
        return count.previous, reset_s if count.previous else 0.0, current, reset_s + expiry

    def clear_sliding_window(self, key: str, expiry: int) -> None:
        old_names = self._call(self._old.sliding_names, key, expiry)
        self._call(self._cache.delete_many, [self._name(SLIDING, key), *old_names])

    def _name(self, strategy: str, key: str) -> str:
        return valid_name(f"{self._root}{strategy}/{key}")

    def _count(
        self, strategy: str, key: str, expiry: int, by: int = 0, room: int = NO_LIMIT
    ) -> Count:
        return self._call(
            self._cache.count_recent,
            self._name(strategy, key),
            by,
            maximum=min(room, NO_LIMIT),
            window=min(expiry, TTL_MAX_S),
            sliding=strategy == SLIDING,
        )


def _root(key_prefix: object) -> str:
    if key_prefix == DEFAULT_PREFIX:
        return "limit/"
    return f"limit-{hashlib.blake2b(str(key_prefix).encode(), digest_size=8).hexdigest()}/"


class AsyncCoterieStorage(aio.Storage, aio.MovingWindowSupport, aio.SlidingWindowCounterSupport):
    """`CoterieStorage` for `limits.aio`. Each call runs in a thread, so that any event loop can
    make it.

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
