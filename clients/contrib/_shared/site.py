"""Makes every adapter's clients, and keeps one for each URL."""

from __future__ import annotations

import contextlib
import functools
import os
import threading
from collections import OrderedDict
from collections.abc import Callable
from typing import Any, Generic, Literal, TypeVar

from ....protocols.mesi.messages import RESULTS_SUFFIX
from ...aio import AsyncClient
from ...cache.cache import AsyncCache, Cache
from ...cache.default_size import Size
from ...queues.queue import AsyncQueue, Queue
from ...sync import Client
from .urls import QUEUE_DEFAULTS, parse_worker_url

QUEUES_MAX = 1_000
"""Queue objects that a site keeps for reuse."""

RESULT_SETTINGS: dict[str, Any] = {"max_bytes": Size.FOLLOWS_MEMORY}
"""Those of a result cache. An operator may have created it with another size."""

T = TypeVar("T")


class Site:
    """One namespace of a cluster. It connects on first use, and disconnects when it is dropped.

    `arguments` are those of a client, and replace the URL's. Raises ValueError for a bad URL.
    """

    def __init__(self, url: str = "coterie://", **arguments: Any) -> None:
        self.url = parse_worker_url(url)
        self._arguments = arguments or self.url.client
        self.client = Client(**self._arguments)
        open_queue = functools.partial(self.client.queue, defaults=QUEUE_DEFAULTS, **self.url.queue)
        self._queue_named = functools.lru_cache(QUEUES_MAX)(open_queue)
        self._this_thread = threading.local()

    def queue(self, name: str, **settings: Any) -> Queue:
        return self._queue_named(self.url.prefix + name, **settings)

    def cache(self, name: str, codec: Literal["msgpack"] | None = None) -> Cache:
        return self.client.cache(self.url.prefix + name, codec=codec)

    def result_cache(self, name: str) -> Cache:
        """Return the cache for a framework's results, which evicts its oldest to make room.

        `cache(name)` has the results of earlier releases; see `migration/results.py`.
        """
        return self.client.cache(self.url.prefix + name + RESULTS_SUFFIX, **RESULT_SETTINGS)

    def async_queue(self, name: str) -> AsyncQueue:
        name = self.url.prefix + name
        return self._async_client().queue(name, defaults=QUEUE_DEFAULTS, **self.url.queue)

    def async_cache(self, name: str) -> AsyncCache:
        return self._async_client().cache(self.url.prefix + name)

    def async_result_cache(self, name: str) -> AsyncCache:
        name = self.url.prefix + name + RESULTS_SUFFIX
        return self._async_client().cache(name, **RESULT_SETTINGS)

    async def close_async_client(self) -> None:
        """Close this thread's async client, if it has one. The next use makes another."""
        client = getattr(self._this_thread, "client", None)
        self._this_thread.client = None
        if client is not None:
            await client.close()

    def _async_client(self) -> AsyncClient:
        """Each thread has its own, because a sync task sends from a loop of its own."""
        if (client := getattr(self._this_thread, "client", None)) is None:
            client = self._this_thread.client = AsyncClient(**self._arguments)
        return client


class PerUrl(Generic[T]):
    """Keeps one object for each URL and set of options. Without hosts, `COTERIE_ENDPOINTS` counts.

    Beyond `count_max` objects, it drops the least recently used. It takes no lock, because one
    that is older than gevent's patches would block every greenlet.
    """

    def __init__(self, make: Callable[..., T], count_max: int | None = None) -> None:
        self._make = make
        self._count_max = count_max
        self._made: OrderedDict[object, T] = OrderedDict()

    def __call__(self, url: str | None, **options: Any) -> T:
        key = url, os.environ.get("COTERIE_ENDPOINTS"), *options.items()
        made = self._made.get(key) or self._made.setdefault(key, self._make(url, **options))
        if self._count_max is not None:
            with contextlib.suppress(KeyError):  # another thread has dropped it
                self._made.move_to_end(key)
            if len(self._made) > self._count_max:
                self._made.popitem(last=False)
        return made

    def forget(self, made: T) -> None:
        """Drop a shared object, so that the next caller gets a new one. It stays usable."""
        for key, value in list(self._made.items()):
            if value is made:
                self._made.pop(key, None)

    def cache_clear(self) -> None:
        self._made.clear()


site_at = PerUrl(Site)
