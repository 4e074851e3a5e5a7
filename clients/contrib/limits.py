"""A storage for `limits`, Flask-Limiter and slowapi. Importing it registers `coterie://`.

Counts are in a durable cache, so a failover forgets no hit. Windows follow the cluster's clock:
a host with a wrong clock can neither open nor block one for the others.
"""

from __future__ import annotations

import itertools
import math
import time
from contextlib import suppress
from typing import Any

from limits.errors import ConfigurationError
from limits.storage import MovingWindowSupport, SlidingWindowCounterSupport, Storage

from ..cache.requests import TTL_MAX_S
from ..errors import CoterieError
from .connection import open_cache
from .names import valid_name

CLOCK = "clock"
"""A key with the longest TTL. The part of it that has passed is the cluster's time."""

LIMITS = "limit/"

BUCKETS = 20
"""A moving window counts hits in a ring of counters, each for this fraction of the window. A
counter expires one window after its last hit. One list of all hits would be exact, but many
processes would starve each other's compare-and-set."""

RING = BUCKETS + 2


class CoterieStorage(Storage, MovingWindowSupport, SlidingWindowCounterSupport):
    """Serves all three strategies. The options are `name`, `keys` and `timeout`.

    ```python
    limiter = limits.strategies.FixedWindowRateLimiter(CoterieStorage("coterie://127.0.0.1:7001"))
    allowed = limiter.hit(limits.parse("2/minute"), "user-42")
    ```
    """

    STORAGE_SCHEME = ["coterie"]  # noqa: RUF012

    def __init__(self, uri: str = "coterie://", wrap_exceptions: bool = False, **options: Any):
        super().__init__(uri, wrap_exceptions=wrap_exceptions)
        try:
            if unknown := options.keys() - {"name", "keys", "timeout"}:
                raise ValueError(f"unknown option {min(unknown)!r}; use name, keys or timeout")
            settings = {"name": "limits", "durable": True, **options}
            connection, self._cache, breaker = open_cache(uri, settings)
        except (TypeError, ValueError) as error:
            raise ConfigurationError(f"coterie storage: {error}") from error
        self.client, self._call = connection.client, breaker.call

    @property
    def base_exceptions(self) -> type[Exception]:
        return CoterieError

    def check(self) -> bool:
        try:
            self._call(self._cache.get, CLOCK)
        except CoterieError:
            return False
        return True

    def reset(self) -> int:
        return self._call(self._cache.delete_prefix, LIMITS)

    def clear(self, key: str) -> None:
        self._call(self._cache.delete_many, [_name(key), *_ring(key, 0)])

    def _now(self) -> float:
        while True:
            try:
                return TTL_MAX_S - (self._call(self._cache.ttl, CLOCK) or 0)
            except KeyError:
                self._call(self._cache.add, CLOCK, b"", ttl=TTL_MAX_S)

    def _expires_at(self, name: str) -> float:
        """Return a counter's expiry as a time on this host's clock."""
        try:
            left = self._call(self._cache.ttl, name)
        except KeyError:
            left = 0
        return time.time() + (left or 0)

    def _counts(self, names: list[str]) -> list[int]:
        found = self._call(self._cache.get_many, names)
        return [int(found.get(name, 0)) for name in names]

    # Fixed window

    def incr(self, key: str, expiry: int, amount: int = 1) -> int:
        return self._call(self._cache.incr, _name(key), amount, ttl=min(expiry, TTL_MAX_S))

    def get(self, key: str) -> int:
        return int(self._call(self._cache.get, _name(key), 0))

    def get_expiry(self, key: str) -> float:
        return self._expires_at(_name(key))

    # Moving window

    def acquire_entry(self, key: str, limit: int, expiry: int, amount: int = 1) -> bool:
        names = self._buckets(key, expiry)
        if sum(self._counts(names)) + amount > limit:
            return False
        current, ttl = names.pop(), min(expiry, TTL_MAX_S)
        count = self._call(self._cache.incr, current, amount, ttl=ttl)
        # Read again, so that of two hits in different buckets at least one sees the other.
        if count + sum(self._counts(names)) > limit:
            return False  # and stays counted: a late decrement could cancel a hit of the next lap
        return count == amount or self._call(self._cache.touch, current, ttl)

    def get_moving_window(self, key: str, limit: int, expiry: int) -> tuple[float, int]:
        names = self._buckets(key, expiry)
        counts = self._counts(names)
        oldest = next(itertools.compress(names, counts), None)
        start = self._expires_at(oldest) - expiry if oldest else time.time()
        return start, min(limit, sum(counts))

    def _buckets(self, key: str, expiry: int) -> list[str]:
        """Return the names of the counters, from the oldest to the current one."""
        return _ring(key, int(self._now() * BUCKETS // expiry) + 1)

    # Sliding window counter

    def acquire_sliding_window_entry(
        self, key: str, limit: int, expiry: int, amount: int = 1
    ) -> bool:
        window, previous, previous_left_s, current = self._windows(key, expiry)
        weight = previous_left_s / expiry
        if math.floor(previous * weight) + current + amount > limit:
            return False
        name, ttl = _name(key, window), min(2 * expiry, TTL_MAX_S)
        current = self._call(self._cache.incr, name, amount, ttl=ttl)
        # Read again, so that of two hits on either side of a boundary at least one sees the other.
        previous, following = self._counts([_name(key, window - 1), _name(key, window + 1)])
        if math.floor(previous * weight) + current + following <= limit:
            return True
        with suppress(KeyError):
            self._call(self._cache.incr, name, -amount, create=False)
        return False

    def get_sliding_window(self, key: str, expiry: int) -> tuple[int, float, int, float]:
        _, previous, left_s, current = self._windows(key, expiry)
        return previous, left_s if previous else 0.0, current, left_s + expiry

    def clear_sliding_window(self, key: str, expiry: int) -> None:
        window = int(self._now() // expiry)
        self._call(self._cache.delete_many, [_name(key, window - 1), _name(key, window)])

    def _windows(self, key: str, expiry: int) -> tuple[int, int, float, int]:
        """Return this window's number, the last one's count, the seconds left and this count."""
        window, passed_s = divmod(self._now(), expiry)
        previous, current = self._counts([_name(key, int(window) + n) for n in (-1, 0)])
        return int(window), previous, expiry - passed_s, current


def _ring(key: str, first: int) -> list[str]:
    return [_name(key, f"bucket{n % RING}") for n in range(first, first + RING)]


def _name(key: str, part: object = "count") -> str:
    return valid_name(f"{LIMITS}{part}/{key}")
