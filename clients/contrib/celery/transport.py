# mypy: allow-untyped-calls
"""The kombu transport. A kombu queue is a coterie queue; publishers evaluate exchanges."""

from __future__ import annotations

import contextlib
import functools
import itertools
import logging
import os
import sys
import time
from collections import deque
from collections.abc import Callable, Iterator
from importlib.metadata import version
from typing import Any
from urllib.parse import unquote

from kombu.transport import base, virtual
from kombu.utils import json
from msgspec.structs import replace

from ....bus.signals import is_from_signal
from ....bus.timers import monotonic
from ....bus.unpatched import os_rlock
from ....protocols.queue.bounds import DELAY_MAX_US
from ....protocols.queue.messages import ACK, NACK, REJECTED, Row
from ...errors import (
    TRANSIENT_ERRORS,
    CoterieError,
    Empty,
    Full,
    Indeterminate,
    PermissionDenied,
    StaleLease,
)
from ...queues.message import Message
from ...queues.queue import Queue
from ...queues.requests import make_row
from ...queues.sharing import BackgroundSettlement
from ...runtime import forks
from .._shared.workers.job_options import GROUP_OPTION, KEY_OPTION
from . import attempts, large_messages
from .broker import due_times, late_failures, writes
from .broker.arguments import QueueArguments
from .broker.bare_names import is_made_up
from .broker.beat_runs import dedup_id
from .broker.delivery import Settlements, Wakeup
from .broker.fetcher import Fetcher
from .broker.heartbeats import HEARTBEAT, SUBSCRIBED, Heartbeats, reroute
from .broker.retry_guard import RetryGuard
from .broker.start_marks import StartMarks
from .broker.unacked import Held, Unacked
from .clock import Origin, convert_deadlines
from .cluster import Cluster, cluster_at
from .deferred import TASKS, Deferred
from .large_messages import LargeMessages, PartsMissing
from .migration.unprefixed import MARK, Adoption, Mover
from .options import PRIORITY_MAX, TransportOptions, require_encryption
from .outbox import Outgoing
from .retries import in_worker, put_in_all, undeclared
from .routing.tables import Rows, memo
from .routing.topology import Topology

logger = logging.getLogger("coterie.celery")

TURN_S = 0.005
"""Deliver for this long before the event loop gets to run its timers and acks."""


def _is_transient(message: Any) -> bool:
    """Whether this is an event, a control command or a reply, which AMQP need not store."""
    return message["properties"].get("delivery_mode") == 1 and "task" not in message["headers"]


def _is_expendable(message: Any) -> bool:
    """Whether this is an event or a control reply, whose sender can do nothing about its loss."""
    return _is_transient(message) and set(message["headers"]) in ({"hostname"}, {"ticket", "clock"})


class Channel(virtual.Channel):
    """Keeps kombu's message format and routing, and replaces its emulated acks with leases."""

    max_priority = PRIORITY_MAX

    def __init__(self, connection: Transport, **options: Any) -> None:
        super().__init__(connection, **options)
        self._cluster: Cluster = connection.cluster
        self._topology: Topology = connection.topology
        self._heartbeats: Heartbeats = connection.heartbeats
        self._options: TransportOptions = connection.options
        self._guard = connection.guard.calling
        self._pid = os.getpid()
        self._settlements = Settlements(self._cluster.breaker)
        parts = self._cluster.client._channel, connection.wakeup, self._settlements
        is_strict = self._options.has_priority_steps
        self._fetcher = Fetcher(*parts, no_ack=False, is_strict=is_strict)
        self._no_ack_fetcher = Fetcher(*parts, no_ack=True, is_strict=is_strict)
        self._subscriptions: dict[str, tuple[str, Fetcher]] = {}
        self._positions = itertools.count()
        self._large: LargeMessages = connection.large_messages
        self._unacked = Unacked()
        self._counting = os_rlock()
        self._unbound: dict[str, str] = {}
        """The queue that stands in for each reply queue; see replies.py."""
        self._replies: list[Message] = []
        """They need no ack, because kombu deletes their queue after the last one."""
        self._auto_delete: set[str] = set()
        self._transient_exchanges: set[str] = set()
        self._adoptions: dict[str, Adoption] = {}
        self._mover = Mover(self._cluster.lease)
        self._used_outbox = False

    @functools.cached_property
    def start_marks(self) -> StartMarks:
        return StartMarks(self._cluster)

    def exchange_declare(
        self,
        exchange: str = "",
        type: str = "direct",
        durable: bool = False,
        *_: Any,
        arguments: Any = None,
        passive: bool = False,
        **__: Any,
    ) -> None:
        kind = type or "direct"
        if passive:
            if not self._topology.has_exchange(exchange):
                super().exchange_declare(exchange, passive=True)  # raises NOT_FOUND
        elif kind not in self.exchange_types:
            raise ValueError(f"the exchange type must be direct, topic or fanout, not {kind!r}")
        elif (arguments or {}).get("alternate-exchange") is not None:
            raise ValueError(
                f"the argument alternate-exchange of the exchange {exchange!r} is not supported by "
                "coterie; the transport option deadletter_queue takes messages without a route"
            )
        else:
            if not durable:
                self._transient_exchanges.add(exchange)
            with self._guard(transient=not durable):
                self._topology.declare_exchange(exchange or f"amq.{kind}", kind)

    def exchange_delete(self, exchange: str, *_: Any, **__: Any) -> None:
        self._transient_exchanges.discard(exchange)
        with self._guard():
            self._topology.delete_exchange(exchange)

    def typeof(self, exchange: str, default: str = "direct") -> Any:
        return self.exchange_types[self._topology.type_of(exchange) or default]

    def get_table(self, exchange: str) -> list[Any]:
        kind = self.typeof(exchange)

        def rows(bindings: Rows) -> list[Any]:
            return [
                kind.prepare_bind(queue, exchange, key, None)
                for queue, keys in bindings.items()
                for key in keys
                if key != SUBSCRIBED
            ]

        table = memo("routes", self._cluster.prefix, exchange, kind.type)
        return list(table.get(self._topology.bindings(exchange), rows))

    def get_exchanges(self) -> list[str]:
        return list(self._topology.exchanges())

    def list_bindings(self) -> Iterator[tuple[str, str, str]]:
        for exchange in self.get_exchanges():
            for key, _, queue in self.get_table(exchange):
                yield queue, exchange, key

    def queue_bind(
        self, queue: str, exchange: str = "", routing_key: str = "", *_: Any, **__: Any
    ) -> None:
        if queue in self._unbound:
            return
        with self._guard(transient=exchange in self._transient_exchanges):
            self._topology.bind(queue, exchange or "amq.direct", routing_key or "")

    def queue_unbind(
        self, queue: str, exchange: str = "", routing_key: str = "", *_: Any, **__: Any
    ) -> None:
        with self._guard():
            self._topology.unbind(queue, exchange or "amq.direct", routing_key or "")
        self._heartbeats.stop(queue)

    def prepare_queue_arguments(self, arguments: Any, **options: Any) -> Any:
        return base.to_rabbitmq_queue_arguments(arguments, **options)

    def _new_queue(self, queue: str, **options: Any) -> None:
        if not options or queue in self._unbound:  # The first is a passive declaration.
            return
        if queue not in self._auto_delete and (name := self._topology.replies.open(queue)):
            self._unbound[queue] = name
            return
        given = QueueArguments(queue, options.get("arguments")).declared
        auto_delete = bool(options.get("auto_delete") or options.get("exclusive"))
        # Celery adds `task_queue_max_priority` to the declarations that it makes up.
        has_arguments = auto_delete or bool(given.keys() - {"max_priority"})
        replaces = has_arguments or not is_made_up(queue)
        if auto_delete:
            self._auto_delete.add(queue)
        elif replaces:
            self._auto_delete.discard(queue)
        self._topology.declare_queue(queue, given, queue in self._auto_delete, replaces)

    def _declared(self, queue: str, setting: str) -> Any:
        return self._topology.queue(queue).get(setting)

    def _flushed(self, queue: str) -> Queue:
        """Return the queue once it has what this process has published to it."""
        stored = self._stored(queue)
        self._cluster.outbox.flush(stored.name)
        return stored

    def _stored(self, queue: str) -> Queue:
        if queue in self._unbound:
            return self._cluster.queue(self._unbound[queue])
        return self._with_limit(queue)

    def _with_limit(self, queue: str) -> Queue:
        """Return the queue with its declared delivery limit, which replaces the URL's."""
        if limit := self._declared(queue, "max_deliveries"):
            return self._cluster.queue(queue, max_deliveries=limit)
        return self._cluster.queue(queue)

    def queue_declare(self, queue: str = "", passive: bool = False, **options: Any) -> Any:
        options = {} if passive else {"arguments": None, **options}
        with self._guard(transient=not options.get("durable", True)):
            return super().queue_declare(queue, passive, **options)

    def queue_delete(
        self, queue: str, if_unused: bool = False, if_empty: bool = False, **_: Any
    ) -> None:
        self._settlements.wait()
        stored = self._flushed(queue)
        with self._guard():
            if if_unused and stored.stats()["consumers"]:
                return
            if if_empty and not stored._delete_if_empty():
                return
            if self._unbound.pop(queue, None):
                self._forget_replies()
                stored.delete()
            else:
                self._topology.delete_queue(queue, is_gone=if_empty)
        self._heartbeats.stop(queue)
        self._auto_delete.discard(queue)

    def _forget_replies(self) -> None:
        while self._replies:
            self._replies.pop()._mark_settled()

    def _has_queue(self, queue: str, **_: Any) -> bool:
        return bool(self._topology.queue(queue)) or self._size(queue) > 0

    def _size(self, queue: str) -> int:
        stored = self._flushed(queue)
        with self._guard():
            return stored.qsize()

    def _purge(self, queue: str) -> int:
        stored = self._flushed(queue)
        with self._guard():
            count = stored.purge()
        if count:
            with contextlib.suppress(CoterieError):  # Workers sweep too.
                self._large.sweep()
        return count

    def basic_publish(self, message: Any, exchange: str, routing_key: str, **_: Any) -> None:
        try:
            self._publish(message, exchange, routing_key)
        except TRANSIENT_ERRORS:
            # Celery would retry a heartbeat without limit, and ignore SIGTERM meanwhile.
            if routing_key != HEARTBEAT or not _is_transient(message):
                raise

    def _publish(self, message: Any, exchange: str, routing_key: str) -> None:
        headers = message["headers"]
        transient = _is_transient(message)
        # A worker sends events for each task, from the thread that also handles its shutdown.
        if transient and in_worker():
            self._cluster.breaker.check(grace=False)
        put: Callable[[str, Any], None] = self._put
        if _is_expendable(message):
            put = self._put_later
        elif not self.connection.confirms:
            self._cluster.outbox.raise_failure()  # before routing, which an outage also fails
            put = self._put_later
        self._inplace_augment_message(message, exchange, routing_key)
        message[MARK] = True
        if "task" in headers and (headers.get("eta") or headers.get("expires")):
            message["properties"]["clock_origin"] = self._cluster.stopwatch.origin()
        if "task" not in headers and exchange in self._transient_exchanges:
            transient = True

        def route() -> list[str]:
            if "ticket" in headers and (name := self._unbound_route(exchange, routing_key)):
                return [name]
            # kombu gives None if there is no exchange and no routing key.
            bound = [queue for queue in self._lookup(exchange, routing_key) if queue is not None]
            return bound + [
                one for one in self._undeclared(exchange, routing_key) if one not in bound
            ]

        with self._guard(transient=transient):
            if exchange and routing_key == HEARTBEAT and _is_expendable(message):
                queues = self._heartbeats.publish(exchange, route, json.dumps(message).encode())
            else:
                queues = route()
            if headers.get(KEY_OPTION) is None:
                put_in_all(queues, put, self._defer, message)
            else:
                self._put_with_key(queues, message)

    def _put_with_key(self, queues: list[str], message: Any) -> None:
        """Raises `Duplicate` if a task with the key waits in each of the queues."""
        duplicates = []

        def put(queue: str, message: Any) -> None:
            self._flushed(queue)
            try:
                self._put(queue, message)
            except writes.Duplicate as duplicate:
                duplicates.append(duplicate)

        put_in_all(queues, put, self._defer, message)
        if duplicates and len(duplicates) == len(queues):
            raise duplicates[0]

    def _undeclared(self, exchange: str, routing_key: str) -> Iterator[str]:
        """Yield the queues that would get the message, had their declarations been stored."""
        for queue in undeclared.get():
            if any(
                self._matches(binding, routing_key)
                for binding in (queue, *queue.bindings)
                if exchange and binding.exchange and binding.exchange.name == exchange
            ):
                yield queue.name

    def _matches(self, binding: Any, routing_key: str) -> bool:
        kind: Any = self.exchange_types[binding.exchange.type]
        exchange = binding.exchange.name
        table = [kind.prepare_bind("queue", exchange, binding.routing_key, None)]
        return bool(kind.lookup(table, exchange, routing_key, None))

    def _unbound_route(self, exchange: str, routing_key: str) -> str | None:
        name = self._topology.replies.name_of(f"{routing_key}.{exchange}")
        if name and any(routing_key in keys for keys in self._topology.bindings(exchange).values()):
            return None
        return name

    def _put(self, queue: str, message: Any, **_: Any) -> None:
        self._store(queue, message, self._row_of(queue, message))

    def _defer(self, queue: str, message: Any, refusal: Full) -> None:
        Deferred(self._cluster, TASKS).add(queue, json.dumps(message).encode(), refusal)

    def put_deferred(self, queue: str, body: bytes) -> None:
        self._put(queue, json.loads(body))

    def _store(self, queue: str, message: Any, row: Row) -> None:
        headers, properties = message["headers"], message["properties"]
        is_large = large_messages.is_large(row.body)
        stored = self._flushed(queue) if is_large else self._with_limit(queue)
        name = writes.name_of(headers, row)
        write = functools.partial(writes.put, stored, headers=headers, name=name)
        if attempt := attempts.ending_for(properties.get("correlation_id")):
            place = attempts.place_of(stored.name, headers, properties)
            if not row.ttl_us and (lease := attempt.lease_at(place)):
                write = functools.partial(
                    writes.retry, stored, lease=lease, failure=attempt.failure
                )
            elif attempt.failure:
                row = late_failures.retried_row(row, attempt.failure)
        if is_large:
            self._large.send(
                stored.name, row.body, headers, lambda stub: write(replace(row, body=stub))
            )
        else:
            write(row)

    def _put_later(self, queue: str, message: Any) -> None:
        row, headers = self._row_of(queue, message), message["headers"]
        if large_messages.is_large(row.body):  # It would exceed the outbox's bound.
            self._store(queue, message, row)
            return
        task_id = headers.get("id") if "task" in headers else None
        self._used_outbox = True
        expendable = _is_expendable(message)
        gathers = expendable and "hostname" in headers
        outgoing = Outgoing(row, task_id, expendable, gathers, writes.name_of(headers, row))
        self._cluster.outbox.add(self._with_limit(queue), outgoing)

    def _row_of(self, queue: str, message: Any) -> Row:
        """Its body may be too large for a queue."""
        headers, limits = message["headers"], []
        declared = self._topology.queue(queue)
        priority = min(
            self._get_message_priority(message), declared.get("max_priority", PRIORITY_MAX)
        )
        row = make_row(
            b"",
            priority=self._options.stored_priority(priority),
            dedup_id=dedup_id(message["properties"]),
            group=headers.get(GROUP_OPTION),
        )
        delay_us = due_times.delay_us(headers, row.wall_us)
        if (ttl := declared.get("ttl")) is not None:
            limits.append(delay_us + ttl * 1e6)
        expiration = message["properties"].get("expiration")
        # An expired task must reach a worker, which records it as revoked.
        if expiration is not None and not ("task" in headers and headers.get("expires")):
            limits.append(float(expiration) * 1e3)
        ttl_us = round(max(1_000, min(*limits, DELAY_MAX_US))) if limits else 0
        return replace(row, body=json.dumps(message).encode(), delay_us=delay_us, ttl_us=ttl_us)

    def basic_qos(
        self, prefetch_size: int = 0, prefetch_count: int = 0, apply_global: bool = False
    ) -> None:
        self._fetcher.set_limit(prefetch_count)

    def basic_consume(
        self, queue: str, no_ack: bool, callback: Any, consumer_tag: str, **options: Any
    ) -> None:
        def deliver(leased: Message) -> None:
            if no_ack:
                reroute()
            if (message := self._accept(leased, no_ack, queue in self._unbound)) is not None:
                callback(message)

        fetcher = self._no_ack_fetcher if no_ack else self._fetcher
        with self._guard():
            source = self._stored(queue)
            source._declare()
            if adoption := self._adoption(queue):
                adoption.start(self._mover)
                self._adoptions[consumer_tag] = adoption
        self.connection.wakeup.reopen_if_inherited()
        if no_ack:
            self._listen_to_heartbeats(queue, callback)
        elif in_worker():
            self._large.keep_sweeping(source)
        rank = None if no_ack else self._options.rank(queue, next(self._positions))
        fetcher.add(consumer_tag, source, rank, deliver)
        self._subscriptions[consumer_tag] = queue, fetcher
        if fetcher not in self.connection.subscriptions:
            self.connection.subscriptions.append(fetcher)
        if not options.get("nowait"):  # kombu sets it for all but a consumer's last queue
            fetcher.subscribe()

    def _listen_to_heartbeats(self, queue: str, callback: Callable[[Any], None]) -> None:
        def deliver(body: bytes) -> None:
            try:
                payload = json.loads(body)
                payload["properties"]["delivery_tag"] = next(self._delivery_tags)
                payload["properties"]["delivery_info"]["redelivered"] = False
                message = self.Message(payload, channel=self)
            except Exception as error:
                if is_from_signal(error):
                    raise
                logger.error("Dropping a heartbeat that is not a kombu message: %r", error)
            else:
                callback(message)

        with self._guard():
            for exchange, key in self._topology.own_bindings(queue):
                kind = self.typeof(exchange)
                table = [kind.prepare_bind(queue, exchange, key, None)]
                if kind.type == "topic" and kind.lookup(table, exchange, HEARTBEAT, None):
                    self._heartbeats.listen(queue, exchange, deliver)

    def _adoption(self, queue: str) -> Adoption | None:
        adopt = self._options.adopt_unprefixed
        if not self._options.keyprefix or adopt is False:
            return None
        if queue in self._unbound or self._declared(queue, "expires"):  # a temporary queue
            return None
        try:
            self._cluster.unprefixed.queue(queue).stats()
        except PermissionDenied:
            if adopt:
                raise
            return None  # a user that cannot read that queue has not been using it
        put = functools.partial(self._put, queue)
        return Adoption(self._cluster, queue, put, later_too=bool(adopt))

    def basic_cancel(self, consumer_tag: str) -> None:
        if consumer_tag not in self._subscriptions:
            return
        queue, fetcher = self._subscriptions.pop(consumer_tag)
        fetcher.remove(consumer_tag)
        if not fetcher.has_consumers and fetcher in self.connection.subscriptions:
            self.connection.subscriptions.remove(fetcher)
        if adoption := self._adoptions.pop(consumer_tag, None):
            self._mover.remove(adoption)
        self._settlements.wait()
        if queue in self._auto_delete and queue not in dict(self._subscriptions.values()):
            self._auto_delete.remove(queue)
            self._topology.disown(queue)
        self._heartbeats.stop(queue)

    def basic_get(self, queue: str, no_ack: bool = False, **_: Any) -> Any:
        source = self._flushed(queue)
        with self._guard(), contextlib.closing(source.messages(auto_extend=True)) as messages:
            if adoption := self._adoption(queue):
                adoption.move_batch()
            while source.qsize():  # a non-blocking receive may give up on a slow commit
                with contextlib.suppress(Empty):
                    [leased] = messages.get_many(1, timeout=1)
                    return self._accept(leased, no_ack)
        return None

    def _accept(self, leased: Message, no_ack: bool, is_reply: bool = False) -> Any:
        """Return the kombu message. Settle a body that is none, or that only brings a failure."""
        tag, delivery = next(self._delivery_tags), leased._lease.delivery
        notes = dict(delivery.headers)
        try:
            payload = json.loads(leased.body)
            if key := large_messages.key_of(payload):
                payload = json.loads(self._large.read(key))
            headers, properties = payload.get("headers") or {}, payload["properties"]
            if late_failures.FAILED in notes:
                late_failures.restore(properties)
            properties["delivery_tag"] = tag
            properties["delivery_info"]["redelivered"] = leased.deliveries > 1
            is_moved = due_times.is_moved(headers, delivery.given_due_us / 1e6)
            sender = properties.pop("clock_origin", None)
            if sender and (own := self._cluster.stopwatch.origin()):
                convert_deadlines(headers, Origin(*sender), own)
            if is_moved:
                due_times.end_wait(headers, leased.due_at)
            if delivery.is_redriven and "retries" in headers:
                headers["retries"] = 0
            message: Any = self.Message(payload, channel=self)
        except BaseException as error:
            self._count_unacked()
            if is_from_signal(error) or not isinstance(error, Exception):
                self._settlements.release([leased])
                raise
            self._refuse(leased, error)
            return None
        if notes and not delivery.is_redriven and self._settle_as_noted(leased, notes, headers):
            self._count_unacked()
            return None
        held = message.held = Held(leased, key)  # worker/outcomes.py needs it after the ack too.
        if no_ack and is_reply and not key:
            self._replies.append(leased)
        elif no_ack:
            self._ack(held)
        else:
            self._unacked.add(tag, held)
            self._count_unacked()
        return message

    def _settle_as_noted(self, leased: Message, notes: dict[str, str], headers: Any) -> bool:
        """Apply the failure of an earlier run (late_failures.py), if the message has one."""
        if failure := notes.get(late_failures.FAILED):
            self._settlements.add(leased, REJECTED, failure)
        elif failure := notes.get(late_failures.RETRIED):
            delay_s = due_times.delay_us(headers, time.time_ns() // 1_000) / 1e6
            try:
                leased._retry_with(leased.raw, delay_s, failure, headers={})
            except (Indeterminate, StaleLease):
                pass  # The client goes on with it, or another worker has it.
            except CoterieError:
                return False  # Celery waits for the ETA itself.
        return bool(failure)

    def _refuse(self, leased: Message, error: Exception) -> None:
        if isinstance(error, TRANSIENT_ERRORS):
            logger.warning("Returning %r, whose parts cannot be read now: %s", leased, error)
            self._settlements.release([leased])
            return
        if isinstance(error, PartsMissing | CoterieError):
            reason = f"a large message: {error}"
            logger.error("Rejecting %r, which is %s", leased, reason)
        else:
            reason = "not a kombu message"
            logger.error("Rejecting %r, which is %s: %r", leased, reason, error)
        self._settlements.add(leased, REJECTED, reason)
        self._settlements.wait()

    def _ack(self, held: Held, now: bool = False) -> BackgroundSettlement:
        """A task that has failed for good becomes a dead letter instead."""
        verb, failure = REJECTED if held.failure else ACK, held.failure
        add = self._settlements.add
        request = add(held.message, verb, failure, sends=not now, warns=not held.is_retried)
        if now:
            self._settlements.flush(self._cluster.client._thread, request)
        if held.large_key and not failure:
            self._settlements.wait()
            if request.is_done and request.result is None:  # or else it may be redelivered
                self._large.free(held.large_key)
        return request

    def keep(self, tag: int) -> bool:
        """Keep a task's lease through Celery's early ack, until `settle_kept`. It even outlasts
        this channel. Return False if the task has gone back to its queue."""
        if held := self._unacked.take(tag):
            self.start_marks.add(held.message)
            self._count_unacked()
        return held is not None

    def settle_kept(self, held: Held) -> None:
        self.start_marks.delete_after(held, self._ack(held))

    def report_failure(self, held: Held, failure: str) -> None:
        """Make a dead letter of a task that has failed after its ack."""
        row = late_failures.failed_row(held.message.raw, failure)
        queue = self._cluster.client.queue(held.message._lease.queue.name)
        self._used_outbox = True
        self._cluster.outbox.add(queue, Outgoing(row, None, is_expendable=True))

    def release(self, tag: int) -> None:
        if held := self._unacked.take(tag):
            self._settlements.release([held.message])
            self._count_unacked()

    def start_task(self, tag: int) -> bool:
        """Return False if the task has gone back to its queue, and must not run.

        It goes back if its queue is paused or its lease is in doubt. Any thread may call this.
        """
        if (message := self._unacked.message(tag)) and not self._may_start(message):
            self._unacked.give_back(tag)
            self._count_unacked()
        return self._unacked.start(tag)

    def _may_start(self, message: Message) -> bool:
        breaker = self._cluster.breaker
        if breaker.is_open:
            return message.may_start(wait=False)
        try:
            with breaker.watch():
                return message.may_start()
        except CoterieError as error:
            logger.warning("Returning %r, whose lease is in doubt: %s", message, error)
            return False

    def forget_returned(self, tag: int) -> bool:
        """Return whether the task has gone back to its queue. The caller must then drop it."""
        return self._unacked.forget_returned(tag)

    def ack_now(self, tag: int) -> None:
        """Return once the ack has left this process. Any thread may call it."""
        if held := self._unacked.take(tag):
            self._count_unacked()
            self._ack(held, now=True)
        else:  # Celery's came first, but may be waiting for a batch.
            self._settlements.flush(self._cluster.client._thread)

    def drain(self, unstarted: bool) -> None:
        """Fetch no more, and return what was fetched. With `unstarted`, also return the delivered
        tasks that have not passed `start_task`. A signal handler may call it."""
        if self._pid == os.getpid():
            self._fetcher.stop()
            if unstarted:
                self._unacked.return_unstarted()

    def _count_unacked(self) -> None:
        with self._counting:  # or a pool thread's count could be replaced by an older one
            self._fetcher.set_unacked(len(self._unacked))

    def basic_ack(self, delivery_tag: int, multiple: bool = False) -> None:
        for tag in self._unacked.tags() if multiple else [delivery_tag]:
            if tag <= delivery_tag and (held := self._unacked.take(tag)):
                self._ack(held)
        self._count_unacked()

    def basic_reject(self, delivery_tag: int, requeue: bool = False) -> None:
        if held := self._unacked.take(delivery_tag):
            if requeue:
                self._settlements.add(held.message, NACK, held.failure)
            else:
                reason = held.failure or "rejected by the consumer"
                self._settlements.add(held.message, REJECTED, reason)
            self._settlements.wait()
            self._count_unacked()

    def basic_recover(self, requeue: bool = False) -> None:
        self._settlements.release(held.message for held in self._unacked.take_all())
        self._settlements.wait()
        self._count_unacked()

    def close(self) -> None:
        if self._pid == os.getpid():  # a pool process must not end its parent's consumers
            for tag in list(self._subscriptions):
                self.basic_cancel(tag)
            self.basic_recover()
            self._forget_replies()
            if self._used_outbox:
                self._cluster.outbox.flush()
        super().close()


class Transport(virtual.Transport):
    """A kombu connection. The connections of a process share one client.

    ```python
    import coterie.clients.contrib.celery

    app = celery.Celery("tasks", broker="coterie://127.0.0.1:7001")
    ```
    """

    client: Any
    _open = False
    Channel = Channel
    can_parse_url = True
    driver_type = driver_name = "coterie"
    connection_errors: Any = (*virtual.Transport.connection_errors, *TRANSIENT_ERRORS)
    implements = virtual.Transport.implements.extend(
        asynchronous=True, exchange_type=frozenset(["direct", "topic", "fanout"])
    )

    def driver_version(self) -> str:
        return version("coterie")

    def as_uri(self, uri: str, include_password: bool = False, mask: str = "**") -> str:
        return uri

    def site(self) -> Cluster:
        """Return what the URL and the options select, without connecting."""
        cluster = cluster_at(url := ";".join(self.client.alt) or self.client.hostname)
        require_encryption("broker_use_ssl", self.client.ssl, cluster)
        # Sites would share their queues. When kombu moves on to the next URL, it sets its path.
        if str(self.client.virtual_host or "/") not in f"{unquote(url)}/":
            raise ValueError(
                "coterie has no virtual hosts; give broker_vhost as the URL's namespace"
            )
        return cluster.with_keyprefix(TransportOptions(self.client.transport_options).keyprefix)

    def establish_connection(self) -> Any:
        self.options = TransportOptions(self.client.transport_options)
        self.cluster = self.site()
        self.topology = Topology(self.cluster)
        self.large_messages = LargeMessages(self.cluster)
        self.guard = RetryGuard(self.client, self.cluster.breaker)
        with self.guard.connecting():
            self.topology.ping()
        self.subscriptions: deque[Fetcher] = deque()
        self.wakeup = Wakeup()
        self.heartbeats = Heartbeats(self.cluster, self.topology, self.wakeup.set)
        self._loop: Any = None
        self._pid = os.getpid()
        self._open = True
        forks.register(self)
        return super().establish_connection()

    def after_fork(self) -> None:
        """A child must declare temporary queues again, to own and renew them."""
        if self.client is not None:  # kombu clears it at a close
            self.client.declared_entities.clear()

    @property
    def confirms(self) -> bool:
        """A worker always waits for a task's successors to be stored, before it acks that task.
        Beat only logs an error, so one task's failure would cost the next task its run."""
        # Beat may load this module only after its signals.
        return self.options.confirm_publish or in_worker() or "celery.apps.beat" in sys.modules

    def verify_connection(self, connection: Any) -> bool:
        return self._open  # kombu does not note a close that raises

    def close_connection(self, connection: Any) -> None:
        super().close_connection(connection)
        if self._pid == os.getpid():
            self.topology.close()
            self.heartbeats.close()
            self.large_messages.close()
            if self._loop is not None:
                self.unregister_from_event_loop(connection, self._loop)
        self.wakeup.close()
        self._open = False
        if not self.confirms:
            self.cluster.outbox.raise_failure()

    def drain_events(self, connection: Any, timeout: float | None = None, **_: Any) -> None:
        deadline = None if timeout is None else monotonic() + timeout
        while not self._deliver_one():
            left = None if deadline is None else deadline - monotonic()
            if left is not None and left <= 0:
                raise TimeoutError("timed out")
            self.wakeup.wait(left)
        if self.subscriptions:
            self.subscriptions[0].deliver_rest()
        if self._loop is not None:
            self.wakeup.set()  # the loop delivers the rest of the batch

    def register_with_event_loop(self, connection: Any, loop: Any) -> None:
        self._loop = loop
        loop.add_reader(self.wakeup.socket.fileno(), self._on_wakeup)
        self.wakeup.set()

    def unregister_from_event_loop(self, connection: Any, loop: Any) -> None:
        self._loop = None
        loop.remove(self.wakeup.socket.fileno())

    def _on_wakeup(self) -> None:
        self.wakeup.wait(0)
        end = monotonic() + TURN_S
        while self._deliver_one():
            if monotonic() > end:
                self.wakeup.set()
                return

    def _deliver_one(self) -> bool:
        if self.heartbeats.deliver_ahead():
            return True
        for _ in range(len(self.subscriptions)):
            self.subscriptions.rotate()
            if self.subscriptions[0].deliver_one():
                return True
        return self.heartbeats.deliver_one()
