"""Settles a received message by what became of its job.

The frameworks retry by sending a copy and acking the original, which the queue would count as a
success. So the copy, which has the count of retries, becomes the job's new body instead.
"""

from __future__ import annotations

import contextlib
import uuid
from collections.abc import Callable
from datetime import datetime, timedelta
from functools import partial
from typing import Any, NamedTuple, TypeAlias

from .....protocols.queue.bounds import DELAY_MAX_US
from ....cache.keys import key
from ....errors import CoterieError, Full, StaleLease, TooLarge
from ....queues.message import Message
from ....queues.queue import AsyncQueue, Queue
from ....queues.requests import IfExists
from ....queues.views import PeekedMessage
from ..migration.retry_copies import RetryCopies
from ..site import Site
from .job_options import JobOptions
from .unclaimed import Unclaimed, is_redriven, without_wait
from .waiting import WORKER, logger

DELAY_MAX_S = DELAY_MAX_US // 1_000_000
PRIORITY_MIN, PRIORITY_MAX = -128, 127
REFUSED_DELAY_S = 5.0
"""The least wait before a job runs again because its worker could not finish it."""
TEXT_CHARACTERS = 50_000
"""Of an error or a traceback, which must fit in a value beside the job's arguments."""

Errors: TypeAlias = tuple[type[CoterieError], ...]
_REFUSALS: Errors = (Full, TooLarge)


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
    if_exists: IfExists = "keep"
    at: datetime | None = None

    @classmethod
    def of(cls, body: bytes, delay_s: float = 0.0, priority: float = 0, **others: Any) -> Put:
        """Return a put with the nearest options that a queue allows."""
        delay_s = min(max(delay_s, 0), DELAY_MAX_S)
        return cls(body, delay_s, int(min(max(priority, PRIORITY_MIN), PRIORITY_MAX)), **others)

    def with_options(self, job: JobOptions) -> Put:
        return self._replace(key=job.key, if_exists=job.if_exists, group=job.group)

    @property
    def may_be_duplicate(self) -> bool:
        return self.key is not None and self.if_exists == "keep"

    def to(self, queue: Queue | AsyncQueue, may_repeat: bool) -> Callable[..., Any]:
        """Return the call that sends it. With `may_repeat`, all its calls store one message."""
        return partial(
            queue.put,
            self.body,
            delay=self.delay_s,
            at=self.at,
            priority=self.priority,
            dedup_id=uuid.uuid4().hex if may_repeat else None,
            group=self.group,
            key=self.key,
            if_exists=self.if_exists,
        )


class Source:
    """A queue that a worker consumes. Creating it applies the URL's settings to that queue.

    `copies` names the cache of `RetryCopies`, and `label` begins the jobs' keys. `settings` are
    further settings of the queue.
    """

    def __init__(
        self, site: Site, name: str, copies: str, label: str = "", **settings: Any
    ) -> None:
        self.label = label or name
        self.queue = site.queue(name, **settings)
        self.copies = RetryCopies(site.cache(copies))
        self.unclaimed = Unclaimed()
        self.queue.configure()

    def key_of(self, message: Message | PeekedMessage) -> str:
        """Name a job in all its deliveries, even if its queue is deleted and made again."""
        return key(self.label, message.id, message.enqueued_at)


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
        return self.source.key_of(self.message)

    @property
    def is_redriven(self) -> bool:
        """Whether it was a dead letter since its last retry. Its retries then begin again."""
        return is_redriven(self.message)

    @property
    def is_last(self) -> bool:
        """Whether a nack or a crash would make it a dead letter, by the queue's current limit."""
        return self.message.is_last_delivery

    def load(self) -> None:
        if copy := WORKER.call(partial(self.source.copies.read, self.key, self.message)):
            self.body, self._has_copy = copy, True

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
                self.message.release(timedelta(seconds=delay_s))

        self._settle(release)

    def pass_on(self, reason: str) -> bool:
        """Leave a job that this worker cannot run for one that can.

        Return False if none has taken it for too long. It is then a dead letter.
        """
        if (passing := self.source.unclaimed.next_pass(self.message, reason)) is None:
            logger.error("%r is dead, because no worker has taken it: %s", self.message, reason)
            self.reject(reason)
            return False
        delay_s, headers = passing
        retry = partial(self.message._retry_with, headers=headers, has_run=False)
        try:
            self._end(partial(retry, self.body, delay_s), _REFUSALS)
        except _REFUSALS:  # This wait is then not counted.
            self.release(delay_s)
        return True

    def retry(self, body: bytes, delay_s: float, failure: str = "", shorter: bytes = b"") -> None:
        """Run the job again with a new body, or with a `shorter` one if that finds no room. A
        `failure` is counted by the queue."""
        retry = partial(self.message._retry_with, headers=without_wait(self.message))
        try:
            self._end(partial(retry, body, delay_s, failure), _REFUSALS)
        except _REFUSALS as error:
            if shorter:
                self.retry(shorter, delay_s, failure)
            elif isinstance(error, Full):  # The job keeps its back-off, but loses this count.
                self.nack(describe(error), max(delay_s, REFUSED_DELAY_S))
            else:
                logger.error("%r cannot be retried: %s", self.message, error)
                self.reject(describe(error))

    def _end(self, action: Callable[[], None], unless: Errors = ()) -> None:
        if self._settle(action, unless) and self._has_copy:
            self._settle(partial(self.source.copies.delete, self.key))

    def _settle(self, action: Callable[[], object], unless: Errors = ()) -> bool:
        """Return whether it succeeded. It raises only the errors in `unless`."""
        try:
            WORKER.call(action)
        except unless:
            raise
        except CoterieError as error:
            logger.warning("%r was not settled, and may run again: %s", self.message, error)
            return False
        return True
