"""Moves messages and acks between the cluster and kombu's thread, which waits for neither.

Under gevent the threads here are greenlets. The client extends leases on its own OS thread.
"""

from __future__ import annotations

import contextlib
import logging
import os
import socket
import threading
from collections import deque
from collections.abc import Callable, Iterable, Iterator
from functools import partial
from typing import Any

from ....bus.signals import reraise_if_from_signal
from ....protocols.plugin import Failure
from ....protocols.queue.messages import RELEASE
from ...core.queues.records import SettleRequest
from ...errors import TRANSIENT_ERRORS, CoterieError, Empty
from ...queues.message import Message
from ...queues.queue import Queue
from ...runtime.channel import Channel
from ...runtime.sync_api import blocking
from .outage import Outage

logger = logging.getLogger("coterie.celery")

BUFFER_MAX = 100
SETTLING_MAX = 1_000
BATCH_S = 0.05
"""The longest that a busy worker collects acks and room, to send them in one request."""
HOLD_S = 1.0
"""A message that does not fit the prefetch limit for this long goes back to other workers."""


class Settlements:
    """Acks, rejects and releases messages without waiting, so that many share one timeout.

    The client batches them, and retries for as long as the process lives. Leases outlast an
    outage, so a late ack still prevents a repeat. If the process ends first, the lease expires.
    """

    def __init__(self, outage: Outage) -> None:
        self._outage = outage
        self._pending: deque[tuple[Message, SettleRequest]] = deque()
        self._unsent: list[tuple[Channel, SettleRequest]] = []
        self._batches = 0
        self._lock = threading.RLock()

    @contextlib.contextmanager
    def batch(self) -> Iterator[None]:
        """Send what is added during the block at its end, or in `wait`."""
        with self._lock:
            self._batches += 1
        try:
            yield
        finally:
            with self._lock:
                self._batches -= 1
            self._send()

    def add(self, message: Message, verb: int, reason: str = "") -> None:
        channel, request = message._channel, message._request(verb, 0, reason)
        request.future, request.persistent = channel.future(), True
        message._mark_settled()
        with self._lock:
            self._pending.append((message, request))
            self._unsent.append((channel, request))
            if not self._batches:
                self._send()
        self._collect()
        if len(self._pending) >= SETTLING_MAX:
            self.wait()

    def release(self, messages: Iterable[Message]) -> None:
        for message in messages:
            self.add(message, RELEASE)

    def wait(self) -> None:
        """Wait until all are stored, for at most one timeout, and not during an outage."""
        with self._lock:
            # Not only those at the head: one queue's partition may be down while others work.
            done = [request.completed for _, request in self._pending]
            ordered = sorted(zip(done, self._pending, strict=True), key=lambda each: not each[0])
            self._pending = deque(entry for _, entry in ordered)
            self._collect()
            self._send()
            pending = list(self._pending)
        if pending and not self._outage.ongoing:
            with contextlib.suppress(CoterieError):  # the client has closed
                if not _Completion(pending[0][0]._channel).wait([call for _, call in pending]):
                    self._outage.note()
            self._collect()

    def _send(self) -> None:
        with self._lock:
            unsent, self._unsent = self._unsent, []
            for channel, request in unsent:
                channel.submit_soon(request)

    def _collect(self) -> None:
        with self._lock:
            while self._pending and self._pending[0][1].completed:
                message, request = self._pending.popleft()
                if type(request.result) is Failure:
                    logger.warning("%r was not settled: %s", message, request.result.text)


class _Completion:
    """Blocks a thread or greenlet until requests that were started earlier have responses."""

    def __init__(self, channel: Channel) -> None:
        self._impl = self
        self._channel = channel

    async def _wait(self, requests: list[SettleRequest]) -> bool:
        """Return False if the cluster did not answer in time."""
        driver = self._channel.driver
        done = await self._channel.run(
            partial(
                driver.until,
                lambda: all(request.completed for request in requests),
                driver.settings.timeout,
            )
        )
        return done and not any(isinstance(one.result, CoterieError) for one in requests)

    wait = blocking(_wait)


class Wakeup:
    """A socket that becomes readable when there is something to deliver."""

    def __init__(self) -> None:
        self._open()

    def _open(self) -> None:
        self._pid = os.getpid()
        self.socket, self._writer = socket.socketpair()
        self._writer.setblocking(False)

    def reopen_if_inherited(self) -> None:
        """uWSGI's workers inherit kombu's pool, and would take each other's wake-ups."""
        if self._pid != os.getpid():
            self.close()
            self._open()

    def set(self) -> None:
        try:
            self._writer.send(b"\0")
        except OSError as error:  # full or closed
            reraise_if_from_signal(error)

    def wait(self, timeout: float | None) -> None:
        if timeout != self.socket.gettimeout():
            self.socket.settimeout(timeout)
        try:
            self.socket.recv(4096)
        except (BlockingIOError, TimeoutError) as error:
            reraise_if_from_signal(error)

    def close(self) -> None:
        self.socket.close()
        self._writer.close()


class Window:
    """A prefetch limit (0 is none), and the count of buffered and unsettled messages."""

    spare = 0.0
    """The share of the limit that may be free without leaving a pool process idle."""

    def __init__(self) -> None:
        self.changed = threading.Condition()
        self.limit = 0
        self.used = 0
        self.ranked: list[Subscription] = []
        """The subscriptions that get room in the order of their ranks, and not in turns."""

    def resize(self, limit: int) -> None:
        with self.changed:
            self.limit = limit
            self.changed.notify_all()

    def add(self, count: int) -> None:
        with self.changed:
            self.used += count
            self.changed.notify_all()


class Subscription:
    """Buffers batches from one queue while the window has room.

    With a `rank`, it gets room only while the queues of lower ranks are empty.
    """

    def __init__(
        self,
        queue: Queue,
        window: Window,
        wakeup: Wakeup,
        settlements: Settlements,
        deliver: Callable[[Message], None],
        no_ack: bool,
        rank: Any = None,
    ) -> None:
        self._messages = queue.messages(auto_extend=True)
        self._messages._impl._subscribe()  # Other queues may fill the window from the start.
        self._window = window
        self._wakeup = wakeup
        self._settlements = settlements
        self._deliver = deliver
        self._no_ack = no_ack
        self._buffer: deque[Message] = deque()
        self._error: CoterieError | None = None
        self._closed = False
        self._rank = rank
        self._drained = False
        self._started = rank is None
        """A ranked one waits for the first poll, by when its consumer has added all its queues."""
        if rank is not None:
            window.ranked = [*window.ranked, self]
            wakeup.set()
        self._thread = threading.Thread(target=self._receive, name="coterie-delivery", daemon=True)
        self._thread.start()

    def deliver_one(self) -> bool:
        if self._error is not None:
            raise self._error
        if not self._started:
            self._started = True
            self._window.add(0)
        if not self._buffer or any(other._buffer for other in self._ahead()):
            return False
        message = self._buffer.popleft()
        if not self._buffer and self._room():
            self._window.add(0)
        self._deliver(message)
        return True

    def deliver_rest(self) -> None:
        """Finish the batch, except of replies and events: Celery counts them by `drain_events`."""
        for _ in range(0 if self._no_ack else len(self._buffer)):
            self.deliver_one()

    def close(self) -> None:
        self._closed = True
        self._window.ranked = [other for other in self._window.ranked if other is not self]
        self._window.add(0)
        self._messages.close()
        self._thread.join(HOLD_S)
        unused, self._buffer = self._buffer, deque()
        self._window.add(-len(unused))
        self._settlements.release(unused)

    def _ahead(self) -> list[Subscription]:
        return [other for other in self._window.ranked if other._rank < self._rank]

    def _room(self) -> int:
        if not self._started or not all(other._drained for other in self._ahead()):
            return 0
        window, room = self._window, BUFFER_MAX - len(self._buffer)
        return max(0, min(room, window.limit - window.used)) if window.limit else room

    def _wait_for_room(self, timeout: float | None) -> int:
        with self._window.changed:
            self._window.changed.wait_for(lambda: self._closed or self._room(), timeout)
            return 0 if self._closed else self._room()

    def _wait_for_batch(self) -> int:
        """Refilling a full window message by message costs more CPU than a short task."""
        window = self._window
        wanted = min(int(window.limit * window.spare), BUFFER_MAX // 2)
        if self._room() < wanted:
            with self._settlements.batch(), window.changed:
                window.changed.wait_for(lambda: self._closed or self._room() >= wanted, BATCH_S)
        return self._wait_for_room(None)

    def _next_batch(self, room: int) -> list[Message]:
        if self._rank is None:
            return self._messages.get_many(room)
        with contextlib.suppress(Empty, *TRANSIENT_ERRORS):
            return self._messages.get_many(room, timeout=0)
        self._drained = True
        self._window.add(0)
        batch = self._messages.get_many(room)
        self._drained = False
        return batch

    def _receive(self) -> None:
        try:
            while room := self._wait_for_batch():
                batch = self._next_batch(room)
                with self._window.changed:  # another queue may have taken the room meanwhile
                    while batch and (room := self._wait_for_room(HOLD_S)):
                        self._window.used += min(room, len(batch))
                        self._buffer.extend(batch[:room])
                        del batch[:room]
                        self._wakeup.set()
                self._settlements.release(batch)
        except Empty:
            pass  # closed
        except CoterieError as error:
            self._error = error
            self._wakeup.set()
