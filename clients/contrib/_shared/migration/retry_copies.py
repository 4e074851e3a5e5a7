"""Reads the attempts of the jobs that workers of release 0.9 have retried.

Those workers nacked a job, and left its new body in a cache for the next delivery.
"""

from __future__ import annotations

from ....cache.cache import Cache
from ....queues.message import Message


class RetryCopies:
    def __init__(self, cache: Cache) -> None:
        self._cache = cache

    def read(self, name: str, message: Message) -> bytes | None:
        return self._cache.get(name) if message.deliveries > 1 else None

    def delete(self, name: str) -> None:
        self._cache.delete(name)
