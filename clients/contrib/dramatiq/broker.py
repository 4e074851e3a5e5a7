"""The broker. Each Dramatiq queue is one coterie queue, with its delays and dead letters."""

from __future__ import annotations

import math
import time
from collections.abc import Mapping
from functools import partial
from typing import Any

import dramatiq
from dramatiq.common import q_name
from dramatiq.errors import QueueJoinTimeout
from dramatiq.middleware import TimeLimit

from ...errors import Timeout
from ...queues.queue import Queue
from .._shared.site import site_at
from .._shared.workers import unrun
from .._shared.workers.job_options import NAMES, PLAIN, JobOptions
from .._shared.workers.jobs import (
    PRIORITY_MAX,
    PRIORITY_MIN,
    TEXT_CHARACTERS,
    Put,
    Source,
)
from .._shared.workers.schedules import Entry, Schedules
from .._shared.workers.upkeep import Upkeep
from . import hooks, threads
from .cluster import call, current, finishing, in_actor, in_worker, running, this_thread
from .consumer import Consumer, Delivery, check_numbers, decode, number_of, seconds_until_due
from .endings import end_cancelled, fail_result
from .options import IDENTITY, check_parts, take_job_options
from .schedules import CACHE, HEADER, message_of

COPIES = "dramatiq.retries"
JOIN_S = 1.0
"""A queue's `join` reports an outage only when it times out."""


class CoterieBroker(dramatiq.Broker):
    """A Dramatiq broker for a `coterie://` URL. It connects on first use.

    `max_priority` is the highest `broker_priority`, as on RabbitMQ. Without it, that is 127.
    `schedules` has the periodic tasks, by name. The workers store them in the cluster.
    """

    def __init__(
        self,
        url: str = "coterie://",
        *,
        middleware: list[dramatiq.Middleware] | None = None,
        max_priority: int | None = None,
        schedules: Mapping[str, Entry] | None = None,
    ) -> None:
        if max_priority is not None and not 0 < max_priority <= 255:
            raise ValueError(f"max_priority must be from 1 to 255, not {max_priority!r}")
        self.max_priority = max_priority
        self._schedules = Schedules("dramatiq", schedules or {}, HEADER, CACHE)
        self._site = site_at(url)
        self.url = self._site.url
        self.client = self._site.client
        super().__init__(middleware=middleware)
        self.actor_options.update(NAMES)

    def close(self) -> None:
        """Let the next broker or backend for this URL connect anew."""
        site_at.forget(self._site)

    def queue(self, queue_name: str) -> Queue:
        """Return the coterie queue behind a Dramatiq queue, as for its dead letters."""
        return self._site.queue(q_name(queue_name))

    def emit_before(self, signal: str, *args: Any, **kwargs: Any) -> None:
        if signal == "process_message" and isinstance(args[0], Delivery):
            args[0].start()
            current.set(args[0])
            running.add(args[0].job)
        elif signal in ("ack", "nack") and isinstance(args[0], Delivery):
            current.set(None)
            running.discard(args[0].job)
        elif signal == "worker_boot":
            hooks.check()
            self._schedules.find_tasks(self._put_of_run)
            threads.watch(in_actor)
        elif signal == "worker_shutdown":  # Dramatiq would go on receiving until its actors end.
            for thread in list(args[0].consumers.values()):
                thread.stop()
                if isinstance(thread.consumer, Consumer):
                    thread.consumer.stop()
        super().emit_before(signal, *args, **kwargs)

    def emit_after(self, signal: str, *args: Any, **kwargs: Any) -> None:
        if signal in ("worker_thread_boot", "consumer_thread_boot"):
            this_thread.is_worker = True
        if signal not in ("process_message", "skip_message"):
            super().emit_after(signal, *args, **kwargs)
            return
        if isinstance(args[0], Delivery) and args[0].is_returned:
            return  # Its result would be stored as that of a skipped message.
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
        """Send a message, and return it. For a duplicate, return the message that has its key."""
        copy = message.copy()
        if isinstance(message, Delivery) and "traceback" in copy.options:
            copy.options["traceback"] = copy.options["traceback"][:TEXT_CHARACTERS]
        if isinstance(parent := finishing(), Delivery) and parent.is_continued_by(copy):
            copy.options[IDENTITY] = parent.identity
        if delay is not None:
            copy.options.pop("eta", None)
        self.emit_before("enqueue", copy, delay)
        if isinstance(message, Delivery):
            job = JobOptions(message.job.message.key, group=message.job.message.group).for_retry()
        else:
            job = call(lambda: self._check(copy))
        delay_s = seconds_until_due(copy) if delay is None else delay / 1000
        put = Put.of(copy.encode(), delay_s, self._priority_of(copy))
        put, sent = put if job is PLAIN else put.with_options(job), copy
        if isinstance(message, Delivery) and message.awaits_retry():
            message.retry = put
        elif put.may_be_duplicate:
            sent = self._send_unique(put, copy)
        else:
            call(put.to(self.queue(copy.queue_name), may_repeat=in_worker()))
        self.emit_after("enqueue", copy, delay)
        return sent

    def _check(self, message: dramatiq.Message[Any]) -> JobOptions:
        """Return the key and the group of a message to send. Raises for a bad option."""
        check_numbers(message)
        job = take_job_options(self, message)
        parent = finishing() or current.get()
        if isinstance(parent, Delivery) and parent.is_continued_by(message):
            return job.for_retry()
        check_parts(self, message, job)
        return job

    def _send_unique(self, put: Put, message: dramatiq.Message[Any]) -> dramatiq.Message[Any]:
        holder = call(unrun.put_or_find(put, self.queue(message.queue_name), in_worker()))
        if holder is None:
            return message
        try:
            kept = decode(holder.body, holder, q_name(message.queue_name))
        except Exception:
            raise unrun.held_by_other(holder) from None
        if kept.message_id != message.message_id:  # The caller may wait for its own message.
            fail_result(self, message, unrun.not_stored(kept.message_id))
        return kept

    def _put_of_run(self, entry: Entry) -> tuple[str, Put]:
        message = message_of(self, entry)
        group = self._check(message).group
        put = Put.of(message.encode(), priority=self._priority_of(message), group=group)
        return message.queue_name, put

    def _priority_of(self, message: dramatiq.Message[Any]) -> float:
        priority = number_of(message, "broker_priority")
        if self.max_priority is None:
            return priority
        lowest = PRIORITY_MIN if self.max_priority > PRIORITY_MAX else 0
        return lowest + min(max(priority, 0), self.max_priority)

    def consume(self, queue_name: str, prefetch: int = 1, timeout: int = 5000) -> Consumer:
        hooks.check()  # in case `worker_boot` is the signal that is gone
        # In an outage, Dramatiq asks again, and can stop meanwhile.
        name = q_name(queue_name)
        source = call(lambda: Source(self._site, name, COPIES, queue_name), may_wait=False)
        if not in_worker():  # A program that consumes without a worker needs no actors.
            return Consumer(source, lambda name: None, prefetch, timeout / 1000, None)
        upkeep = Upkeep(self._site, name, self._schedules, partial(end_cancelled, self, source))
        return Consumer(source, self.get_actor, prefetch, timeout / 1000, upkeep)

    def flush(self, queue_name: str) -> None:
        """Delete the ready, delayed and dead messages. Those that workers hold stay."""
        call(self.queue(queue_name).purge)
        call(lambda: self.queue(queue_name).purge(dead=True))

    def flush_all(self) -> None:
        for queue_name in self.get_declared_queues():
            self.flush(queue_name)

    def join(self, queue_name: str, *, timeout: int | None = None) -> None:
        """Wait until no message is ready, delayed or running. Raises `QueueJoinTimeout`."""
        deadline = math.inf if timeout is None else time.monotonic() + timeout / 1000

        def join_briefly() -> None:
            left_s = max(deadline - time.monotonic(), 0)
            self.queue(queue_name).join(min(left_s, JOIN_S))

        while True:
            try:
                return call(join_briefly)
            except Timeout:
                if time.monotonic() >= deadline:
                    raise QueueJoinTimeout(queue_name) from None  # type: ignore[no-untyped-call]
