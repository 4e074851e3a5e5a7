"""The calls that the topic plugin takes, and a subscription's buffer."""

from __future__ import annotations

import contextlib
from collections import deque
from typing import NamedTuple

from ....protocols.plugin import Message, Query
from ....protocols.topic.messages import PLUGIN
from ..plugin import Call, ClientPort, Deadlines


class Buffered(NamedTuple):
    """`number` skips one wherever messages may be missing. `offset` is the size of all earlier
    bodies."""

    number: int
    offset: int
    body: bytes


class Subscriber:
    """One subscription. The core adds to its buffer, and one reader at a time may `take` from any
    thread: they share only the deque."""

    def __init__(self, topic: str, max_length: int, max_bytes: int, key: str = "") -> None:
        for name, limit in (("max_length", max_length), ("max_bytes", max_bytes)):
            if not isinstance(limit, int) or not 1 <= limit < 1 << 63:
                raise ValueError(f"{name} must be a positive integer, not {limit!r}")
        self.topic = topic
        self.key = key or topic
        """Selects the partition. Publishers must use the same."""
        self.client = 0
        """The core that it belongs to, once it is active."""
        self.gaps = 0
        """How many of its feed's gaps it has accounted for."""
        self.ended: object = None
        """The exception or `Failure` that ended it."""
        self.waits: dict[Call, None] = {}
        self.buffer: deque[Buffered] = deque(maxlen=max_length)
        self._max_bytes = max_bytes
        self._added = 0
        self._offset = 0
        self._taken = 0

    def add(self, body: bytes, gaps: int) -> None:
        """Buffer a message. The oldest ones make room for it."""
        self._added += 1 if gaps == self.gaps else 2
        self.gaps = gaps
        end = self._offset + len(body)
        with contextlib.suppress(IndexError):
            while end - self.buffer[0].offset > self._max_bytes:
                self.buffer.popleft()
        self.buffer.append(Buffered(self._added, self._offset, body))
        self._offset = end

    def wait(self, wait: Call, port: ClientPort, deadlines: Deadlines) -> None:
        if self.buffer or self.ended is not None:
            port.complete(wait, None)
            return
        self.waits[wait] = None
        if wait.deadline is not None:
            deadlines.set(wait, wait.deadline)

    def wake(self, port: ClientPort) -> None:
        for wait in self.waits:
            port.complete(wait, None)
        self.waits.clear()

    def take(self) -> tuple[bytes, bool] | None:
        """Return the next body, and whether messages before it may be missing."""
        try:
            number, _, body = self.buffer.popleft()
        except IndexError:
            return None
        missed = number != self._taken + 1
        self._taken = number
        return body, missed

    def lose_taken(self) -> None:
        """The last message did not reach the application, so the next one must say so."""
        self._taken = -1


class TopicRequest(Call, kw_only=True, eq=False):
    """A call that the topic plugin handles. Its `operation` only says whether it has effects."""

    plugin: str = PLUGIN
    operation: Message = Query()


class PublishRequest(TopicRequest, kw_only=True, eq=False):
    """Its result is the number of subscribing clients. `sequence` is the message's number. A `key`
    selects the partition in place of the topic."""

    operation: Message = Message()
    topic: str
    body: bytes


class SubscribeRequest(TopicRequest, kw_only=True, eq=False):
    subscriber: Subscriber


class UnsubscribeRequest(TopicRequest, kw_only=True, eq=False):
    subscriber: Subscriber


class WaitRequest(TopicRequest, kw_only=True, eq=False):
    """Completes when there is a message, the subscription has ended or `deadline` has passed. It
    takes no message, so cancelling it loses none."""

    subscriber: Subscriber
