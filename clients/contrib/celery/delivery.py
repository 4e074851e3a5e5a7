"""Moves messages and acks between the cluster and kombu's thread, which waits for neither.

Under gevent the threads here are greenlets. The client extends leases on its own OS thread.
"""

from __future__ import annotations

import contextlib
import logging
import socket
import threading
from collections import deque
from collections.abc import Callable, Iterable
from concurrent.futures import ThreadPoolExecutor

from ...errors import CoterieError, Empty
from ...queues.message import Message
from ...queues.queue import Queue
from .cluster import TRANSIENT_ERRORS

logger = logging.getLogger("coterie.celery")

BUFFER_MAX = 100
ACKS_MAX = 1_000
ACK_ATTEMPTS = 6
HOLD_S = 1.0
"""A message that does not fit the prefetch limit for this long goes back to other workers."""


def release(messages: Iterable[Message]) -> None:
    """Give messages back. Each is tried even in an outage, as that stops its lease extensions."""
    for message in messages:
        with contextlib.suppress(CoterieError):
            message.release()


class Wakeup:
    """A socket that becomes readable when there is something to deliver."""

    def __init__(self) -> None:
        self.socket, self._writer = socket.socketpair()
        self._writer.setblocking(False)

    def set(self) -> None:
        with contextlib.suppress(OSError):  # full or closed
            self._writer.send(b"\0")

    def wait(self, timeout: float | None) -> None:
        if timeout != self.socket.gettimeout():
            self.socket.settimeout(timeout)
        with contextlib.suppress(BlockingIOError, TimeoutError):
            self.socket.recv(4096)

    def close(self) -> None:
        self.socket.close()
        self._writer.close()


class Window:
    """A prefetch limit (0 is none), and the count of buffered and unsettled messages."""

    def __init__(self) -> None:
        self.changed = threading.Condition()
        self.limit = 0
        self.used = 0

    def resize(self, limit: int) -> None:
        with self.changed:
            self.limit = limit
            self.changed.notify_all()

    def add(self, count: int) -> None:
        with self.changed:
            self.used += count
            self.changed.notify_all()


class Subscription:
    """Buffers batches from one queue while the window has room."""

    def __init__(
        self,
        queue: Queue,
        window: Window,
        wakeup: Wakeup,
        deliver: Callable[[Message], None],
        no_ack: bool,
    ) -> None:
        self._messages = queue.messages(auto_extend=True)
        self._window = window
        self._wakeup = wakeup
        self._deliver = deliver
        self._no_ack = no_ack
        self._buffer: deque[Message] = deque()
        self._error: CoterieError | None = None
        self._closed = False
        self._thread = threading.Thread(target=self._receive, daemon=True)
        self._thread.start()

    def deliver_one(self) -> bool:
        if self._error is not None:
            raise self._error
        if not self._buffer:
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
        self._window.add(0)
        self._messages.close()
        self._thread.join(HOLD_S)
        unused, self._buffer = self._buffer, deque()
        self._window.add(-len(unused))
        release(unused)

    def _room(self) -> int:
        window, room = self._window, BUFFER_MAX - len(self._buffer)
        return max(0, min(room, window.limit - window.used)) if window.limit else room

    def _wait_for_room(self, timeout: float | None) -> int:
        with self._window.changed:
            self._window.changed.wait_for(lambda: self._closed or self._room(), timeout)
            return 0 if self._closed else self._room()

    def _receive(self) -> None:
        try:
            while room := self._wait_for_room(None):
                batch = self._messages.get_many(room)
                with self._window.changed:  # another queue may have taken the room meanwhile
                    while batch and (room := self._wait_for_room(HOLD_S)):
                        self._window.used += min(room, len(batch))
                        self._buffer.extend(batch[:room])
                        del batch[:room]
                        self._wakeup.set()
                release(batch)
        except Empty:
            pass  # closed
        except CoterieError as error:
            self._error = error
            self._wakeup.set()


def _acknowledge(queue: Queue, messages: list[Message]) -> None:
    """Retry through an outage: leases outlast it, so a late ack still prevents a repeat."""
    for attempts_left in reversed(range(ACK_ATTEMPTS)):
        try:
            queue.ack_many(messages)
        except CoterieError as error:
            if attempts_left and isinstance(error, TRANSIENT_ERRORS):
                continue
            logger.warning("Messages of %r may be delivered again: %s", queue.name, error)
        return


class Acks:
    """Acknowledges in the background. Acks made during one request share the next."""

    def __init__(self) -> None:
        self._executor = ThreadPoolExecutor(1, "coterie-acks")  # finishes its work at exit
        self._pending: deque[tuple[Queue, Message]] = deque()
        self._scheduled = False
        self._sending = threading.RLock()

    def add(self, queue: Queue, message: Message) -> None:
        self._pending.append((queue, message))
        if len(self._pending) >= ACKS_MAX:
            self.flush()
        elif not self._scheduled:
            self._scheduled = True
            try:
                self._executor.submit(self.flush)
            except RuntimeError:  # the interpreter is exiting
                self.flush()

    def flush(self) -> None:
        with self._sending:
            self._scheduled = False
            batches: dict[Queue, list[Message]] = {}
            for _ in range(len(self._pending)):
                queue, message = self._pending.popleft()
                batches.setdefault(queue, []).append(message)
            for queue, messages in batches.items():
                _acknowledge(queue, messages)

    def close(self) -> None:
        self.flush()
        self._executor.shutdown(wait=False)
