"""The client, names and queue settings that a URL selects."""

from __future__ import annotations

import functools
from typing import Any, Literal

from ...cache.cache import Cache
from ...queues.queue import Queue
from ...sync import Client
from ..urls import QUEUE_DEFAULTS, PerUrl, parse_worker_url

QUEUES_MAX = 1_000
"""Queue objects that a site keeps for reuse."""


class Site:
    """One namespace of a cluster. It connects on first use, and disconnects when it is dropped."""

    def __init__(self, url: str) -> None:
        self.url = parse_worker_url(url)
        self.client = Client(**self.url.client)
        open_queue = functools.partial(self.client.queue, defaults=QUEUE_DEFAULTS, **self.url.queue)
        self._queue_named = functools.lru_cache(QUEUES_MAX)(open_queue)

    def queue(self, name: str, **settings: Any) -> Queue:
        return self._queue_named(self.url.prefix + name, **settings)

    def cache(self, name: str, codec: Literal["msgpack"] | None = None) -> Cache:
        return self.client.cache(self.url.prefix + name, codec=codec)

    def configure(self, queue: Queue) -> int:
        """Apply the URL's settings to a queue that may exist, and return its `max_deliveries`."""
        queue.configure()
        return int(queue.stats()["settings"]["max_deliveries"])


site_at = PerUrl(Site)
