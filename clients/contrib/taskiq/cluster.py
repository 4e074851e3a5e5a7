"""The async client that sends tasks and stores results."""

from __future__ import annotations

import threading

from ...aio import AsyncClient
from ...cache.cache import AsyncCache
from ...queues.queue import AsyncQueue
from ..urls import QUEUE_DEFAULTS, parse_worker_url


class Cluster:
    """The client and the names that a URL selects. It connects on first use, also after `close`."""

    def __init__(self, url: str) -> None:
        self.url = parse_worker_url(url)
        self._this_thread = threading.local()

    @property
    def _client(self) -> AsyncClient:
        """One for each thread, because a sync task sends from a loop of its own."""
        if (client := getattr(self._this_thread, "client", None)) is None:
            client = self._this_thread.client = AsyncClient(**self.url.client)
        return client

    def queue(self, name: str) -> AsyncQueue:
        return self._client.queue(self.url.prefix + name, defaults=QUEUE_DEFAULTS, **self.url.queue)

    def cache(self, name: str) -> AsyncCache:
        return self._client.cache(f"{self.url.prefix}taskiq.{name}")

    async def close(self) -> None:
        """Close this thread's client, if it has one."""
        client = getattr(self._this_thread, "client", None)
        self._this_thread.client = None
        if client is not None:
            await client.close()
