"""Passes a queue's jobs to Dramatiq's worker, and settles each by what became of it."""

from __future__ import annotations

import math
import threading
import time
from collections import Counter
from collections.abc import Callable, Iterable
from concurrent import futures
from typing import Any

import dramatiq
from dramatiq.middleware import SkipMessage

from ...queues.message import Message
from ...queues.views import PeekedMessage
from .._shared.migration.long_delays import CUT_S
from .._shared.workers.intake import Intake
from .._shared.workers.jobs import DELAY_MAX_S, Job, Put, Source, describe
from .._shared.workers.upkeep import Upkeep
from .options import IDENTITY
from .schedules import as_run


def number_of(message: dramatiq.Message[Any], option: str) -> float:
    """Return an option's value, or 0 if a stored message has no number for it."""
    value = message.options.get(option)
    return value if isinstance(value, int | float) and math.isfinite(value) else 0


def check_numbers(message: dramatiq.Message[Any]) -> None:
    """Raise ValueError for an option of a new message that would be ignored."""
    for option in ("broker_priority", "eta"):
        if (value := message.options.get(option)) not in (None, number_of(message, option)):
            raise ValueError(f"the option {option} must be a finite number, not {value!r}")


def seconds_until_due(message: dramatiq.Message[Any]) -> float:
    return number_of(message, "eta") / 1000 - time.time()


def decode(body: bytes, job: Message | PeekedMessage, queue_name: str) -> dramatiq.Message[Any]:
    """Return a job's message. Raises if the body is none."""
    message: dramatiq.Message[Any] = dramatiq.Message.decode(body)
    if not (isinstance(message.actor_name, str) and isinstance(message.options, dict)):
        raise TypeError("actor_name must be a string, and options a dict")
    if message.queue_name != queue_name:  # The worker finds the consumer by this name.
        message = message.copy(queue_name=queue_name)
    return as_run(message, job)


def _follows_its_eta(job: Message) -> bool:
    """A time that a put or a reschedule has given outranks the `eta` in the body."""
    return job.due_at == job.enqueued_at or round(job.due_at - job.enqueued_at) == CUT_S


class Delivery(dramatiq.MessageProxy):
    """A message in a worker. It knows its consumer, because Dramatiq may replace that meanwhile."""

    def __init__(self, message: dramatiq.Message[Any], job: Job, consumer: Consumer) -> None:
        super().__init__(message)
        self.job = job
        self.consumer = consumer
        self.failure = ""
        self.retry: Put | None = None
        self.barrier_waits: Counter[str] = Counter()
        """How often this run has reached each barrier."""
        self.is_settled = False
        self.is_returned = False

    def start(self) -> None:
        """Raise `SkipMessage` if the message goes back to its queue, as when the worker stops."""
        if not (self.is_returned or self.job.may_start()):
            self.is_returned = True
            self.consumer.requeue([self])
        self.consumer.on_started(self)
        if self.is_returned:
            raise SkipMessage

    def stuff_exception(self, exception: BaseException) -> None:
        super().stuff_exception(exception)
        self.failure = describe(exception)

    @property
    def identity(self) -> str:
        """It is the same in each delivery. Two sends of one message have the same `message_id`."""
        return str(self.options.get(IDENTITY) or self.job.key)

    def is_continued_by(self, message: dramatiq.Message[Any]) -> bool:
        next_step = self.options.get("pipe_target") or {}
        return message.message_id in (self.message_id, next_step.get("message_id"))

    def awaits_retry(self) -> bool:
        return bool(self.failure) and not (self.retry or self.is_settled)


class Consumer(dramatiq.Consumer):
    """Holds up to `prefetch` messages, whose leases the client extends until they are settled.

    `find_actor` raises `ActorNotFound` for an actor whose messages are left for another worker.
    """

    def __init__(
        self,
        source: Source,
        find_actor: Callable[[str], object],
        prefetch: int,
        timeout_s: float,
        upkeep: Upkeep | None,
    ) -> None:
        is_main = threading.current_thread() is threading.main_thread()
        self._intake = Intake(source, upkeep, starts_directly=not is_main)
        self._name = source.label
        self._find_actor = find_actor
        self._timeout_s = timeout_s
        self._long_wait: futures.Future[int] | None = None
        self._unstarted: dict[Job, Delivery] = {}
        self._room = prefetch
        self._changed = threading.Condition()

    def __next__(self) -> Delivery | None:
        job = self._intake.pop() or self._receive()
        if job is None or (message := self._decode(job)) is None:
            return None
        delivery = Delivery(message, job, self)
        with self._changed:
            self._room -= 1
            self._unstarted[job] = delivery
        if self._intake.is_stopped:
            self.stop()
        return delivery

    def _receive(self) -> Job | None:
        """Wait for at most the timeout, so that the worker can pause and stop."""
        with self._changed:
            room = self._changed.wait_for(lambda: self._room, self._timeout_s)
        if room and self._long_wait is None and not self._intake.receive(room, self._timeout_s):
            self._long_wait = self._intake.receive_in_thread(room)
        elif self._long_wait and futures.wait([self._long_wait], self._timeout_s).done:
            ended = self._long_wait
            self._long_wait = None
            ended.result()
        return self._intake.pop()

    def _decode(self, job: Job) -> dramatiq.Message[Any] | None:
        """Return the job's message, or settle a job that cannot run now."""
        try:
            message = decode(job.body, job.message, self._name)
        except Exception as error:
            job.pass_on(f"DecodeError: {describe(error.__cause__ or error)}")
            return None
        if number_of(message, "eta"):  # Dramatiq would hold it until then, in place of other jobs.
            if (delay_s := seconds_until_due(message)) > 0 and _follows_its_eta(job.message):
                job.release(min(delay_s, DELAY_MAX_S))
                return None
            del message.options["eta"]
        try:
            self._find_actor(message.actor_name)
        except dramatiq.ActorNotFound as error:
            job.pass_on(describe(error))
            return None
        if job.is_redriven:
            message.options.pop("retries", None)
        return message

    def on_started(self, delivery: Delivery) -> None:
        with self._changed:
            self._unstarted.pop(delivery.job, None)

    def ack(self, message: dramatiq.MessageProxy) -> None:
        assert isinstance(message, Delivery)
        if not message.consumer._let_go(message):
            return
        job, retry = message.job, message.retry
        if message.failed:
            job.reject(message.failure or "a middleware failed the message", retry)
        elif retry:
            job.retry(retry.body, retry.delay_s, message.failure, _without_traceback(retry.body))
        else:
            job.ack()

    nack = ack  # `message.failed` tells them apart

    def requeue(self, messages: Iterable[dramatiq.MessageProxy]) -> None:
        for message in messages:
            assert isinstance(message, Delivery)
            if message.consumer._let_go(message):
                self._intake.in_background(message.job.release)

    def _let_go(self, delivery: Delivery) -> bool:
        """Free a delivery's place. Return False if it is settled already."""
        with self._changed:
            if delivery.is_settled:
                return False
            delivery.is_settled = True
            self._unstarted.pop(delivery.job, None)
            self._room += 1
            self._changed.notify()
            return True

    def stop(self) -> None:
        """Receive nothing more, and return the messages that no thread has started."""
        self._intake.stop()
        with self._changed:
            for delivery in self._unstarted.values():
                delivery.is_returned = True
            self.requeue(list(self._unstarted.values()))

    def close(self) -> None:
        self._intake.close()


def _without_traceback(body: bytes) -> bytes:
    """A full node still lets a retry grow by its count, but not by a traceback."""
    message: dramatiq.Message[Any] = dramatiq.Message.decode(body)
    return message.encode() if message.options.pop("traceback", None) else b""
