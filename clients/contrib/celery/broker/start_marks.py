"""Remembers which kept tasks have started (worker/outcomes.py), in the cache `celery.starts`.

Like the early ack that it replaces, a mark never holds up its task. So with an outage and then a
worker's death, the task runs again.
"""

from __future__ import annotations

import contextlib
import hashlib
from collections import deque

from ....errors import CoterieError
from ....queues.message import Message
from ....queues.sharing import BackgroundSettlement
from ..cluster import Cluster
from .unacked import Held

TTL_S = 7 * 86_400
"""For the marks that a dead worker leaves."""
DELETED_TOGETHER = 100
SETTLED_MAX = 10_000


def _key_of(message: Message) -> str:
    """A retry has the same id, but another body."""
    return f"{message.id}.{hashlib.blake2b(message.raw, digest_size=12).hexdigest()}"


class StartMarks:
    def __init__(self, cluster: Cluster) -> None:
        self._cache, self._breaker = cluster.cache("starts"), cluster.breaker
        self._settled: deque[tuple[str, BackgroundSettlement, bool]] = deque(maxlen=SETTLED_MAX)

    def add(self, message: Message) -> None:
        if not self._breaker.is_open:
            with contextlib.suppress(CoterieError), self._breaker.watch():
                self._cache.set(_key_of(message), b"", ttl=TTL_S)
                if len(self._settled) >= DELETED_TOGETHER:
                    self._delete_settled()

    def has(self, message: Message) -> bool:
        """Raises in an outage."""
        with self._breaker.watch():
            return _key_of(message) in self._cache

    def delete_after(self, held: Held, settlement: BackgroundSettlement) -> None:
        self._settled.append((_key_of(held.message), settlement, held.is_retried))

    def _delete_settled(self) -> None:
        keys = []
        with contextlib.suppress(IndexError):  # Other threads take from it too.
            while self._settled[0][1].is_done:
                key, settlement, is_retried = self._settled.popleft()
                # After a refusal, another worker may have the task, and needs the mark.
                if settlement.is_done and (is_retried or settlement.result is None):
                    keys.append(key)
        self._cache.delete_many(keys)
