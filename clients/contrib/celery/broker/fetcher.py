"""Fetches the messages of a channel's consumers, within its prefetch limit.

It has no thread. kombu's side tells a selector how much room there is, and the client's own thread
adds what arrives to the buffer. The two share no lock that could block a greenlet.
"""

from __future__ import annotations

import asyncio
import contextlib
from collections import deque
from collections.abc import Callable
from dataclasses import dataclass, field
from functools import partial
from typing import Any

from .....bus.unpatched import os_rlock
from ....core.queues.records import Select, Selector, Subscription, Unsubscribe
from ....errors import CoterieError, unexpected
from ....queues.message import Message
from ....queues.queue import Queue
from ....runtime import forks, uwsgi
from ....runtime.channel import Channel, on_loop
from ....runtime.sync_api import blocking
from .delivery import Settlements, Wakeup, settle_soon

BUFFER_MAX = 100
BATCH_S = 0.05
"""The longest that a busy worker collects acks and room, to send them in one request."""


@dataclass
class _Source:
    """A queue and its consumers, which take turns."""

    subscription: Subscription
    rank: Any
    consumers: dict[str, Callable[[Message], None]] = field(default_factory=dict)


class Fetcher:
    """With `no_ack`, it has no prefetch limit. `is_strict` is as in `Selector`."""

    spare = 0.0
    """The share of the limit that may be free without leaving a pool process idle."""

    def __init__(
        self,
        channel: Channel,
        wakeup: Wakeup,
        settlements: Settlements,
        no_ack: bool,
        is_strict: bool = False,
    ) -> None:
        self._is_strict = is_strict
        self._impl = self  # for `blocking`
        self._channel = channel
        self._wakeup = wakeup
        self._settlements = settlements
        self._no_ack = no_ack
        self._limit = 0
        self._unacked = 0
        self._is_stopped = False
        self.after_fork()
        forks.register(self)

    def after_fork(self) -> None:
        """The consumers stay with the parent."""
        self._lock = os_rlock()
        self._selector = Selector(self._on_result, is_strict=self._is_strict)
        self._sources: dict[str, _Source] = {}
        self._tags: dict[str, _Source] = {}
        self._has_new_sources = False
        self._awaits_poll = False
        """Ranked queues get no room until the next poll, because a better one may yet be added."""
        self._buffer: deque[Message] = deque()
        self._received = 0
        self._errors: dict[str, BaseException] = {}
        self._is_batching = False
        self._timer: asyncio.TimerHandle | None = None

    @property
    def has_consumers(self) -> bool:
        return bool(self._tags)

    def add(self, tag: str, queue: Queue, rank: Any, deliver: Callable[[Message], None]) -> None:
        """It takes effect at `subscribe`, or else at the next poll.
        Among messages of one priority, the queue with the lowest `rank` goes first."""
        if queue.name not in self._sources:
            subscription = Subscription(queue.name, queue._impl._defaults, auto_extend=True)
            self._sources[queue.name] = _Source(subscription, rank)
        source = self._tags[tag] = self._sources[queue.name]
        source.consumers[tag] = deliver
        uwsgi.consumers.add(self)
        self._has_new_sources = True
        self._awaits_poll = rank is not None
        self._wakeup.set()

    def remove(self, tag: str) -> None:
        """End a consumer, and release what was fetched only for it."""
        if (source := self._tags.pop(tag, None)) is None:
            return
        del source.consumers[tag]
        if not self._tags:
            uwsgi.consumers.discard(self)
        if source.consumers:
            return
        name = source.subscription.name
        del self._sources[name]
        with contextlib.suppress(CoterieError):  # the client has closed
            self._unsubscribe(source.subscription)
        with self._lock:
            self._errors.pop(name, None)
            unused = [message for message in self._buffer if message._lease.queue.name == name]
            for message in unused:
                self._buffer.remove(message)
        self._settlements.release(unused)
        self._wakeup.set()  # Only a poll refills the buffer, because the other queues may end too.

    def stop(self) -> None:
        """Fetch no more, and release the buffer. A signal handler may call it."""
        self._is_stopped = True
        if (loop := self._channel.driver.loop) is not None:
            with contextlib.suppress(RuntimeError):  # the client has closed
                loop.call_soon_threadsafe(self._release_buffer)

    def set_limit(self, limit: int) -> None:
        """0 is no limit."""
        self._limit = limit
        self._end_batch()

    def set_unacked(self, count: int) -> None:
        self._unacked = count
        self._report_room()

    def deliver_one(self) -> bool:
        self._awaits_poll = False
        if self._has_new_sources and self._sources:
            self.subscribe()
        with self._lock:
            for error in self._errors.values():
                raise error
            if not self._buffer or self._is_stopped:
                self._report_room()
                return False
            message = self._buffer.popleft()
            self._unacked += not self._no_ack
        consumers = self._sources[message._lease.queue.name].consumers
        tag = next(iter(consumers))
        deliver = consumers[tag] = consumers.pop(tag)
        deliver(message)
        return True

    def deliver_rest(self) -> None:
        """Finish the batch, except of replies and events: Celery counts them by `drain_events`."""
        for _ in range(0 if self._no_ack else len(self._buffer)):
            self.deliver_one()

    def subscribe(self) -> None:
        """Name all queues to their leaders, which then count this consumer."""
        sources = list(self._sources.values())
        order = sorted(source.rank for source in sources if source.rank is not None)
        positions = {rank: position for position, rank in enumerate(order, 1)}
        ranks = {source.subscription: positions.get(source.rank, 0) for source in sources}
        self._report_room()
        self._subscribe(ranks)
        self._has_new_sources = False

    def _room(self) -> int:
        if self._awaits_poll or self._is_stopped:
            return 0
        most = min(BUFFER_MAX, self._limit - self._unacked) if self._limit else BUFFER_MAX
        return most - len(self._buffer)

    def _is_nearly_full(self) -> bool:
        """Refilling a full window message by message costs more CPU than a short task."""
        return max(0, self._room()) < min(int(self._limit * self.spare), BUFFER_MAX // 2)

    def _report_room(self) -> None:
        with self._lock:
            if self._is_batching and self._is_nearly_full():
                return
            self._is_batching = False
            self._settlements.resume()
            allowed = self._received + self._room()
            if self._sources and allowed != self._selector.allowed:
                self._selector.allowed = allowed
                self._channel.submit_soon(Select(selector=self._selector))

    def _end_batch(self) -> None:
        with self._lock:
            self._is_batching = False
            self._report_room()

    # On the client's loop

    def _on_result(self, subscription: Subscription, result: object) -> None:
        with self._lock:
            if isinstance(result, list):
                self._received += len(result)
                self._buffer.extend(Message(self._channel, lease, {}) for lease in result)
                if self._is_stopped:
                    self._release_buffer()
                elif not self._is_batching and self._is_nearly_full():
                    self._start_batch()
            else:
                self._errors[subscription.name] = unexpected(result)
        self._wakeup.set()

    def _release_buffer(self) -> None:
        with self._lock:
            self._end_batch()  # It withdraws the room first, or the messages would come back.
            while self._buffer:
                settle_soon(self._buffer.popleft())

    def _start_batch(self) -> None:
        if self._timer is not None:
            self._timer.cancel()
        self._is_batching = True
        self._timer = asyncio.get_running_loop().call_later(BATCH_S, self._end_batch)
        self._settlements.hold()

    def _on_ended(self, subscriptions: list[Subscription], ended: asyncio.Future[object]) -> None:
        if (error := ended.result()) is not None:
            for subscription in subscriptions:
                if not subscription.ended:
                    self._on_result(subscription, error)

    @on_loop()
    async def _begin(self, ranks: dict[Subscription, int]) -> None:
        driver = self._channel.driver
        request = Select(selector=self._selector, ranks=ranks, future=driver.future())
        request.future.add_done_callback(partial(self._on_ended, list(ranks)))
        driver.submit(request)

    @on_loop(releases=True)
    async def _end(self, subscription: Subscription) -> None:
        self._channel.driver.submit(Unsubscribe(key=subscription.name, subscription=subscription))

    _subscribe = blocking(_begin)
    _unsubscribe = blocking(_end)
