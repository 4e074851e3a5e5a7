"""Lets the event streams of one topic share a subscription and its buffer.

The gateway runs on the node's loop. With a subscription per stream, one batch would be copied to
every stream at once, and the node would miss its heartbeats. Here a stream has only a position.
"""

from __future__ import annotations

import asyncio
import contextlib
from bisect import bisect_right
from collections import Counter
from collections.abc import AsyncIterator, Iterator

from ...clients.core.topics.records import Subscriber
from ...clients.errors import Busy, CoterieError
from ...clients.runtime.driver import Driver
from ...clients.topics import AsyncSubscription, TopicMessage
from ...protocols.allowances import Allowance
from .http.event_source import PART_BYTES

BUFFER_LENGTH = 1_000
BUFFER_BYTES = 1 << 20
"""The buffer is in the node's memory."""


class StreamBuffers:
    """Bounds the memory of the recent messages that all event streams read, and of the values that
    they are sending."""

    def __init__(self, allowance: Allowance) -> None:
        self._allowance = allowance
        self._sizes: dict[Recent, int] = {}
        """The bytes that each topic keeps, the one with the oldest last message first."""
        self._senders: Counter[int] = Counter()
        """How many streams are sending each value, by its `id`."""
        self._total_bytes = 0
        allowance.count(lambda: self._total_bytes)

    def on_added(self, recent: Recent) -> None:
        """Empty the buffers of the quietest topics until a topic's new message fits."""
        self.forget(recent)
        first, last = recent.kept.buffer[0], recent.kept.buffer[-1]
        size = last.offset + len(last.body) - first.offset
        self._make_room(size)
        self._sizes[recent] = size
        self._total_bytes += size

    def _make_room(self, size: int) -> None:
        while self._sizes and not self._allowance.fits(size):
            quietest = next(iter(self._sizes))
            quietest.kept.buffer.clear()
            self.forget(quietest)

    @contextlib.contextmanager
    def hold(self, value: bytes) -> Iterator[None]:
        """Count a value while a stream sends it. Raises `Busy` if others leave it no room."""
        key, size = id(value), len(value)  # The streams that one read has woken share its value.
        if key not in self._senders:
            self._make_room(size)
            if self._senders and size > PART_BYTES and not self._allowance.fits(size):
                raise Busy("too many large values wait for slow event streams; use another node")
            self._total_bytes += size
        self._senders[key] += 1
        try:
            yield
        finally:
            self._senders[key] -= 1
            if not self._senders[key]:
                del self._senders[key]
                self._total_bytes -= size

    def forget(self, recent: Recent) -> None:
        self._total_bytes -= self._sizes.pop(recent, 0)


class Recent(Subscriber):
    """Keeps a topic's latest messages. Reading removes none."""

    def __init__(self, driver: Driver, topic: str, buffers: StreamBuffers | None = None) -> None:
        super().__init__(topic, max_length=1, max_bytes=1)
        self.last_number = 0
        self._buffers = buffers or StreamBuffers(Allowance())
        self.kept = Subscriber(topic, BUFFER_LENGTH, BUFFER_BYTES)
        self.changed = asyncio.Event()
        self.error: CoterieError | None = None
        self.readers = 0
        self._subscription = AsyncSubscription(driver, self, None)

    def add(self, body: bytes, gaps: int) -> None:
        self.kept.add(body, self.kept.gaps + (gaps != self.gaps))
        self.gaps = gaps
        self.last_number = self.kept.buffer[-1].number
        self._buffers.on_added(self)
        self._wake()

    async def open(self) -> None:
        await self._subscription
        self._watcher = asyncio.create_task(self._watch())

    async def close(self) -> None:
        self._watcher.cancel()
        try:
            await self._subscription.close()
        finally:
            self._buffers.forget(self)

    async def _watch(self) -> None:
        try:
            await self._subscription.get()  # Its own buffer stays empty, so this waits for its end.
        except CoterieError as error:
            self.error = error
            self._wake()

    def _wake(self) -> None:
        self.changed.set()
        self.changed = asyncio.Event()  # Setting the same one again would visit every waiter.


class Reader:
    """One stream's position, which starts behind the latest message."""

    def __init__(self, recent: Recent) -> None:
        self._recent = recent
        self._number = recent.last_number

    async def get(self, timeout_s: float) -> TopicMessage | None:
        """Return None if nothing arrives in time. Raises the error that ended the subscription."""
        recent, buffer = self._recent, self._recent.kept.buffer
        if recent.error is None and (not buffer or buffer[-1].number == self._number):
            with contextlib.suppress(TimeoutError):
                async with asyncio.timeout(timeout_s):
                    await recent.changed.wait()
        index = bisect_right(buffer, self._number, key=lambda buffered: buffered.number)
        if index < len(buffer):
            previous, self._number = self._number, buffer[index].number
            return TopicMessage(buffer[index].body, missed=self._number != previous + 1)
        if recent.error is not None:
            raise recent.error
        return None


class SharedTopics:
    """The topics that one user's streams read."""

    def __init__(self, buffers: StreamBuffers) -> None:
        self._buffers = buffers
        self._topics: dict[str, Recent] = {}

    @contextlib.asynccontextmanager
    async def read(self, driver: Driver, name: str) -> AsyncIterator[Reader]:
        # Every stream subscribes at first, so that the leader checks its user's present rules.
        own = Recent(driver, name, self._buffers)
        reader = Reader(own)
        await own.open()
        recent = self._topics.get(name)
        if recent is None or recent.ended is not None:
            recent = self._topics[name] = own
        else:
            reader = Reader(recent)
            await own.close()
        recent.readers += 1
        try:
            yield reader
        finally:
            recent.readers -= 1
            if not recent.readers:
                if self._topics.get(name) is recent:
                    del self._topics[name]
                await recent.close()
