"""Settles a received message by what became of its job.

The frameworks retry by sending a copy and acking the original, which the queue would count as a
success. So a retry becomes a nack. A nack cannot change the body, so the copy, which has the count
of retries, waits in a cache for the next delivery. Without room there, it becomes a new message.
"""

from __future__ import annotations

import contextlib
import uuid
from collections.abc import Callable
from functools import partial
from typing import Any, Literal, NamedTuple

from ....cache.keys import key
from ....errors import CoterieError, Full, StaleLease
from ....queues.message import Message
from ....queues.queue import AsyncQueue, Queue
from ....queues.views import PeekedMessage
from ..site import Site
from .unclaimed import Unclaimed
from .waiting import WORKER, logger

COPY_TTL_S = 7 * 86_400
"""How long a retry's copy outlasts its delay. Without it, the count of retries starts again."""
DELAY_MAX_S = 366 * 86_400
PRIORITY_MIN, PRIORITY_MAX = -128, 127
REFUSED_DELAY_S = 5.0
"""The least wait before a job runs again because its worker could not finish it."""
TEXT_CHARACTERS = 50_000
"""Of an error or a traceback, which must fit in a value beside the job's arguments."""


def text_of(error: BaseException) -> str:
    try:
        return str(error)[:TEXT_CHARACTERS]
    except Exception:
        return "<str() failed>"


def describe(error: BaseException) -> str:
    """Return an error's type and text, as the reason of a nack or a dead letter."""
    while isinstance(error, BaseExceptionGroup):  # A task group's own text names no cause.
        error = error.exceptions[0]
    return f"{type(error).__name__}: {text_of(error)}"


class Put(NamedTuple):
    """A message to send."""

    body: bytes
    delay_s: float
    priority: int
    group: str | None = None
    key: str | None = None
    if_exists: Literal["keep", "replace"] = "keep"

    @classmethod
    def of(cls, body: bytes, delay_s: float = 0.0, priority: float = 0, **others: Any) -> Put:
        """Return a put with the nearest options that a queue allows."""
        delay_s = min(max(delay_s, 0), DELAY_MAX_S)
        return cls(body, delay_s, int(min(max(priority, PRIORITY_MIN), PRIORITY_MAX)), **others)

    def to(self, queue: Queue | AsyncQueue, may_repeat: bool) -> Callable[..., Any]:
        """Return the call that sends it. With `may_repeat`, all its calls store one message."""
        return partial(
            queue.put,
            self.body,
            delay=self.delay_s,
            priority=self.priority,
            dedup_id=uuid.uuid4().hex if may_repeat else None,
            group=self.group,
            key=self.key,
            if_exists=self.if_exists,
        )


def copy_key(label: str, message: Message | PeekedMessage) -> str:
    """Names a message in all its deliveries, even if its queue is deleted and made again."""
    return key(label, message.id, message.enqueued_at)


class Source:
    """A queue that a worker consumes. Creating it applies the URL's settings to that queue.

    `copies` names the cache of the retries' copies, and `label` begins their keys. `settings` are
    further settings of the queue.
    """

    def __init__(
        self, site: Site, name: str, copies: str, label: str = "", **settings: Any
    ) -> None:
        self.label = label or name
        self.queue = site.queue(name, **settings)
        self.copies = site.cache(copies)
        self.unclaimed = Unclaimed(self.copies, self.label)
        self.max_deliveries = site.configure(self.queue)


class Job:
    """A message in a worker. The client extends its lease until it is settled.

    A settlement waits out an outage. `body` is that of the latest retry, once `load` has returned.
    """

    def __init__(self, message: Message, source: Source) -> None:
        self.message = message
        self.source = source
        self.body = message.raw
        self._has_copy = False

    @property
    def key(self) -> str:
        return copy_key(self.source.label, self.message)

    @property
    def is_last(self) -> bool:
        """Whether a nack or a crash would make it a dead letter, by the queue's current limit."""
        return self.message.is_last_delivery

    def load(self) -> None:
        """Read the copy that a retry has left."""
        if self.message.deliveries > 1:
            copy = WORKER.call(lambda: self.source.copies.get(self.key))
            self._has_copy = copy is not None
            self.body = copy or self.body

    def may_start(self) -> bool:
        """Whether its lease is certain and its queue is not paused. If not, `release` it."""
        try:
            return self.message.may_start()
        except CoterieError as error:
            logger.warning("Returning %r, whose lease is in doubt: %s", self.message, error)
            return False

    def ack(self, *, wait: bool = False) -> None:
        self._end(lambda: self.message.ack(wait=wait or self._has_copy))

    def reject(self, reason: str, copy: Put | None = None) -> None:
        """Make the job a dead letter. A `copy` runs all the same."""
        if copy is not None:
            self._settle(copy.to(self.source.queue, may_repeat=True))
        self._end(lambda: self.message.reject(reason))

    def nack(self, reason: str, delay_s: float = REFUSED_DELAY_S) -> None:
        self._settle(lambda: self.message.nack(delay_s, reason=reason))

    def release(self, delay_s: float = 0.0) -> None:
        def release() -> None:
            with contextlib.suppress(StaleLease):  # It is back in the queue already.
                self.message.release(delay_s)

        self._settle(release)

    def pass_on(self, reason: str) -> bool:
        """Leave a job that this worker cannot run for one that can.

        Return False if none has taken it for too long. It is then a dead letter.
        """
        if (delay_s := self.source.unclaimed.next_delay_s(self.message, reason)) is not None:
            self.release(delay_s)
            return True
        logger.error("%r is dead, because no worker has taken it: %s", self.message, reason)
        self.reject(reason)
        return False

    def retry(self, copy: Put, failure: str = "") -> None:
        """Run `copy` in place of this job. A `failure` is counted by the queue."""
        try:
            if failure and self._keep(copy):
                self.nack(failure, copy.delay_s)
                return
            WORKER.call(copy.to(self.source.queue, may_repeat=True))
        except Full as error:  # The job keeps its back-off, and only this attempt is not counted.
            self.nack(describe(error), max(copy.delay_s, REFUSED_DELAY_S))
        except CoterieError as error:
            logger.error("%r cannot be retried: %s", self.message, error)
            self.reject(describe(error))
        else:
            self.ack(wait=True)

    def _keep(self, copy: Put) -> bool:
        """Store the copy for the next delivery. Half of the deliveries are left for crashes."""
        if self.is_last or self.message.deliveries >= self.source.max_deliveries // 2:
            return False
        ttl_s = copy.delay_s + COPY_TTL_S
        try:
            WORKER.call(lambda: self.source.copies.set(self.key, copy.body, ttl=ttl_s))
        except Full:
            return False
        return True

    def _end(self, action: Callable[[], None]) -> None:
        if self._settle(action) and self._has_copy:
            self._settle(lambda: self.source.copies.delete(self.key))

    def _settle(self, action: Callable[[], object]) -> bool:
        try:
            WORKER.call(action)
        except CoterieError as error:
            logger.warning("%r was not settled, and may run again: %s", self.message, error)
            return False
        return True
