"""The layer's topics, on the client's loop.

A consumer must get a sender's messages in order, whichever groups they went to. So all the topics
are in the partition of the layer's prefix, and their messages share one buffer.
"""

from __future__ import annotations

import asyncio
import contextvars
import logging
from collections.abc import Callable

from ...core.topics.records import PublishRequest, Subscriber
from ...errors import expect
from ...runtime.driver import Driver
from ...topics import MAX_BYTES, MAX_LENGTH, AsyncSubscription

logger = logging.getLogger("coterie.channels")


class _Forwarder(Subscriber):
    """Passes on each body, and whether a gap came before it, instead of buffering it."""

    def __init__(self, topic: str, key: str, forward: Callable[[bytes, bool], None]) -> None:
        super().__init__(topic, max_length=1, max_bytes=1, key=key)
        self._forward = forward

    def add(self, body: bytes, gaps: int) -> None:
        self._forward(body, gaps != self.gaps)
        self.gaps = gaps


class OrderedTopics:
    def __init__(self, driver: Driver, prefix: str, on_message: Callable[[bytes], None]) -> None:
        self._driver = driver
        self._prefix = prefix
        self._on_message = on_message
        self._arrived = Subscriber(prefix, MAX_LENGTH, MAX_BYTES)
        self._dispatcher: asyncio.Task[None] | None = None

    async def publish(self, topic: str, body: bytes) -> int:
        request = PublishRequest(topic=f"{self._prefix}.{topic}", body=body, key=self._prefix)
        return expect(await self._driver.request(request), int)

    def subscribe(self, topic: str) -> AsyncSubscription:
        """Its messages go to `on_message`. Iterating over it only waits for its end."""
        subscriber = _Forwarder(f"{self._prefix}.{topic}", self._prefix, self._add)
        return AsyncSubscription(self._driver, subscriber, None)

    def _add(self, body: bytes, missed: bool) -> None:
        self._arrived.add(body, self._arrived.gaps + missed)
        if self._dispatcher is None or self._dispatcher.done():
            self._dispatcher = asyncio.create_task(self._dispatch(), context=contextvars.Context())

    async def _dispatch(self) -> None:
        while (taken := self._arrived.take()) is not None:
            body, missed = taken
            if missed:
                logger.info("messages to this process may have been lost")
            self._on_message(body)
            await asyncio.sleep(0)  # A backlog must not hold up the client's keepalives.
