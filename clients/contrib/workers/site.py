"""The client, names and queue settings that a URL selects."""

from __future__ import annotations

import functools
from typing import Literal

from ...cache.cache import Cache
from ...queues.queue import Queue
from ...sync import Client
from ..urls import PerUrl, parse_worker_url

QUEUES_MAX = 1_000
"""Queue objects that a site keeps for reuse."""


class Site:
    """One namespace of a cluster. It connects on first use, and disconnects when it is dropped."""

    def __init__(self, url: str) -> None:
        self.url = parse_worker_url(url)
        self.client = Client(**self.url.client)
        self._queue_named = functools.lru_cache(QUEUES_MAX)(self.client.queue)

    def queue(self, name: str) -> Queue:
        return self._queue_named(self.url.prefix + name, **self.url.queue)

    def cache(self, name: str, codec: Literal["msgpack"] | None = None) -> Cache:
        return self.client.cache(self.url.prefix + name, codec=codec)

    def configure(self, queue: Queue) -> int:
        """Apply the URL's settings to a queue that may exist, and return its `max_deliveries`."""
        stored = queue.stats()["settings"]
        if not self.url.queue.items() <= stored.items():
            queue.configure(**self.url.queue)
        return int((stored | self.url.queue)["max_deliveries"])


site_at = PerUrl(Site)
