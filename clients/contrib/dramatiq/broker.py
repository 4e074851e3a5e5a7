"""The broker. Each Dramatiq queue is one coterie queue, with its delays and dead letters.

Dramatiq retries by sending a copy and acking the original, which the queue would count as a
success. So a retry becomes a nack. A nack cannot change the body, so the copy, which has the count
of retries, waits in a cache for the next delivery.
"""

from __future__ import annotations

import functools
import threading
import uuid
from collections import deque
from collections.abc import Callable, Iterable
from typing import Any

import dramatiq
from dramatiq.common import q_name
from dramatiq.errors import QueueJoinTimeout
from dramatiq.middleware import TimeLimit

from ...cache.keys import key
from ...errors import Empty, StaleLease
from ...queues.message import Message
from ...queues.queue import Queue
from ..retrying import COPY_TTL_S, TEXT_CHARACTERS, can_retry_in_place, describe
from ..urls import parse_worker_url
from .cluster import call, call_once, client_at, finishing, in_worker, logger, poll, this_thread

QUEUES_MAX = 1_000
"""Queue objects that a broker keeps for reuse."""
BATCH_MAX = 1_000
IDENTITY = "coterie_identity"
"""The option by which a retry or a pipeline's next step counts as the same member of a group."""


class CoterieBroker(dramatiq.Broker):
    """A Dramatiq broker for a `coterie://` URL. It connects on first use."""

    def __init__(
        self, url: str = "coterie://", *, middleware: list[dramatiq.Middleware] | None = None
    ) -> None:
        self.url = parse_worker_url(url)
        self.client = client_at(url)
        self.copies = self.client.cache(f"{self.url.prefix}dramatiq.retries")
        self._queue_named = functools.lru_cache(QUEUES_MAX)(self.client.queue)
        super().__init__(middleware=middleware)

    def queue(self, queue_name: str) -> Queue:
        """Return the coterie queue behind a Dramatiq queue, as for its dead letters."""
        return self._queue_named(self.url.prefix + q_name(queue_name), **self.url.queue)

    def emit_after(self, signal: str, *args: Any, **kwargs: Any) -> None:
        if signal in ("worker_thread_boot", "consumer_thread_boot"):
            this_thread.is_worker = True
        if signal not in ("process_message", "skip_message"):
            super().emit_after(signal, *args, **kwargs)
            return
        for middleware in self.middleware:
            if isinstance(middleware, TimeLimit):  # A wait for the cluster is not the actor's time.
                middleware.after_process_message(self, args[0])  # type: ignore[no-untyped-call]
        this_thread.finishing = args[0]
        try:
            super().emit_after(signal, *args, **kwargs)
        finally:
            this_thread.finishing = None

    def declare_queue(self, queue_name: str) -> None:
        if queue_name not in self.queues:
            self.emit_before("declare_queue", queue_name)
            self.queues[queue_name] = self.queue(queue_name)
            self.emit_after("declare_queue", queue_name)

    def enqueue(
        self, message: dramatiq.Message[Any], *, delay: int | None = None
    ) -> dramatiq.Message[Any]:
        copy = message.copy()
        if isinstance(message, Delivery) and "traceback" in copy.options:
            copy.options["traceback"] = copy.options["traceback"][:TEXT_CHARACTERS]
        if isinstance(parent := finishing(), Delivery) and parent.is_continued_by(copy):
            copy.options[IDENTITY] = parent.identity
        self.emit_before("enqueue", copy, delay)
        body, delay_s = copy.encode(), max(delay or 0, 0) / 1000
        if isinstance(message, Delivery) and message.can_retry_in_place():
            message.retry = body, delay_s
        else:
            put(self.queue(copy.queue_name), body, delay_s)
        self.emit_after("enqueue", copy, delay)
        return copy

    def consume(self, queue_name: str, prefetch: int = 1, timeout: int = 5000) -> Consumer:
        return Consumer(self, queue_name, prefetch, timeout / 1000)

    def flush(self, queue_name: str) -> None:
        """Delete the ready, delayed and dead messages. Those that workers hold stay."""
        call(self.queue(queue_name).purge)
        call(self.queue(queue_name).purge, dead=True)

    def flush_all(self) -> None:
        for queue_name in self.get_declared_queues():
            self.flush(queue_name)

    def join(self, queue_name: str, *, timeout: int | None = None) -> None:
        """Wait until no message is ready, delayed or running. Raises `QueueJoinTimeout`."""

        def is_done() -> bool:
            stats = self.queue(queue_name).stats()
            return not (stats["ready"] or stats["delayed"] or stats["leased"])

        if not poll(is_done, timeout):
            raise QueueJoinTimeout(queue_name)  # type: ignore[no-untyped-call]


def put(queue: Queue, body: bytes, delay_s: float) -> None:
    dedup_id = uuid.uuid4().hex if in_worker() else None  # Only a worker repeats the call.
    call(queue.put, body, delay=delay_s, dedup_id=dedup_id)


class Delivery(dramatiq.MessageProxy):
    """A message in a worker. It knows its consumer, because Dramatiq may replace that meanwhile."""

    def __init__(self, message: dramatiq.Message[Any], lease: Message, consumer: Consumer) -> None:
        super().__init__(message)
        self.lease, self.consumer = lease, consumer
        self.failure = ""
        self.retry: tuple[bytes, float] | None = None
        """The copy's body and its delay in seconds."""
        self.is_settled = False

    def stuff_exception(self, exception: BaseException) -> None:
        super().stuff_exception(exception)
        self.failure = describe(exception)

    @property
    def identity(self) -> str:
        """It is the same in each delivery. Two sends of one message have the same `message_id`."""
        return str(self.options.get(IDENTITY) or self.consumer._key(self.lease))

    def is_continued_by(self, message: dramatiq.Message[Any]) -> bool:
        next_step = self.options.get("pipe_target") or {}
        return message.message_id in (self.message_id, next_step.get("message_id"))

    def can_retry_in_place(self) -> bool:
        has_spare = can_retry_in_place(self.lease.deliveries, self.consumer.max_deliveries)
        return bool(self.failure) and has_spare and not (self.retry or self.is_settled)


class Consumer(dramatiq.Consumer):
    """Holds up to `prefetch` messages, whose leases the client extends until they are settled."""

    def __init__(self, broker: CoterieBroker, name: str, prefetch: int, timeout_s: float) -> None:
        self._name, self._timeout_s = name, timeout_s
        self._queue, self._copies = broker.queue(name), broker.copies
        # In an outage, Dramatiq makes a new consumer, and can stop meanwhile.
        stored, wanted = call_once(self._queue.stats)["settings"], broker.url.queue
        if not wanted.items() <= stored.items():
            call_once(self._queue.configure, **wanted)
        self.max_deliveries: int = (stored | wanted)["max_deliveries"]
        self._messages = self._queue.messages(auto_extend=True)
        self._received: deque[Message] = deque()
        self._room = prefetch
        self._room_changed = threading.Condition()

    def __next__(self) -> Delivery | None:
        if not self._received:
            self._receive()
        if not self._received:
            return None
        lease = self._received[0]
        copy = call(self._copies.get, self._key(lease)) if lease.deliveries > 1 else None
        self._received.popleft()
        try:
            return Delivery(self._decode(copy or lease.raw), lease, self)
        except Exception as error:
            reason = describe(error.__cause__ or error)
            logger.error("Message %s of %r cannot be decoded: %s", lease.id, self._name, reason)
            self._settle(lease, lambda: call(lease.reject, f"DecodeError: {reason}"))
            return None

    def _receive(self) -> None:
        with self._room_changed:
            room = self._room_changed.wait_for(lambda: self._room, self._timeout_s)
        if room:
            leases = call(self._get, min(room, BATCH_MAX))
            self._received.extend(leases)
            with self._room_changed:
                self._room -= len(leases)

    def _get(self, count: int) -> list[Message]:
        try:
            return self._messages.get_many(count, self._timeout_s)
        except Empty:  # also during an outage, so that the worker can still stop
            return []

    def _decode(self, body: bytes) -> dramatiq.Message[Any]:
        message: dramatiq.Message[Any] = dramatiq.Message.decode(body)
        if not (isinstance(message.actor_name, str) and isinstance(message.options, dict)):
            raise TypeError("actor_name must be a string, and options a dict")
        # The worker finds the consumer by this name.
        return message if message.queue_name == self._name else message.copy(queue_name=self._name)

    def _key(self, lease: Message) -> str:
        """The time tells apart the messages of a queue that was deleted and created again."""
        return key(self._name, lease.id, lease.enqueued_at)

    def ack(self, message: dramatiq.MessageProxy) -> None:
        assert isinstance(message, Delivery)
        message.is_settled = True
        message.consumer._settle(message.lease, lambda: self._finish(message))

    nack = ack  # `message.failed` tells them apart

    def _finish(self, message: Delivery) -> None:
        lease = message.lease
        try:
            if message.retry and not message.failed:
                body, delay_s = message.retry
                call(self._copies.set, self._key(lease), body, ttl=delay_s + COPY_TTL_S)
                call(lease.nack, delay_s, reason=message.failure)
                return
            if message.retry:
                put(self._queue, *message.retry)
        except StaleLease:
            raise
        except Exception as error:  # An unsettled lease would be extended forever.
            logger.exception("Message %s of %r cannot be retried", lease.id, self._name)
            message.stuff_exception(error)
            message.fail()
        if message.failed:
            call(lease.reject, message.failure or "a middleware failed the message")
        else:
            call(lease.ack, wait=False)
        if lease.deliveries > 1:
            call(self._copies.delete, self._key(lease))

    def requeue(self, messages: Iterable[dramatiq.MessageProxy]) -> None:
        for message in messages:
            assert isinstance(message, Delivery)
            message.consumer._release(message.lease)

    def close(self) -> None:
        self._messages.close()
        while self._received:
            self._release(self._received.popleft())

    def _release(self, lease: Message) -> None:
        self._settle(lease, lambda: call(lease.release))

    def _settle(self, lease: Message, action: Callable[[], None]) -> None:
        try:
            action()
        except StaleLease:
            logger.warning("Message %s of %r may run again: lease lost", lease.id, self._name)
        finally:
            with self._room_changed:
                self._room += 1
                self._room_changed.notify()
