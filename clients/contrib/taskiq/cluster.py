"""Owns a client, and decides who waits out an outage.

taskiq logs a result that it could not store and then acks the message, and its scheduler does not
repeat a failed send. So workers and schedulers repeat a call until it succeeds, while other callers
get the error.
"""

from __future__ import annotations

import asyncio
import logging
import threading
import time
from collections.abc import Awaitable, Callable
from typing import TypeVar

from ...aio import AsyncClient
from ...cache.cache import AsyncCache
from ...errors import Busy, Full, Indeterminate, Unavailable
from ...queues.queue import AsyncQueue
from ..urls import parse_worker_url

RETRY_S = 0.5

T = TypeVar("T")

logger = logging.getLogger("coterie.taskiq")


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
        return self._client.queue(self.url.prefix + name, **self.url.queue)

    def cache(self, name: str) -> AsyncCache:
        return self._client.cache(f"{self.url.prefix}taskiq.{name}")

    async def close(self) -> None:
        closing, self._this_thread.client = self._client, None
        await closing.close()


async def call(
    function: Callable[[], Awaitable[T]], *, persist: bool = True, room_wait_s: float = 0.0
) -> T:
    """Make a call that is safe to repeat, and with `persist` repeat it through an outage."""
    deadline = time.monotonic() + room_wait_s
    while True:
        try:
            return await function()
        except (Unavailable, Indeterminate, Busy, Full) as error:
            if not persist or (isinstance(error, Full) and time.monotonic() >= deadline):
                raise
            logger.warning("Waiting for the cluster: %s", error)
            await asyncio.sleep(RETRY_S)
