"""OpenTelemetry spans for lock, queue and cache calls.

`instrument` replaces methods of the client's classes, so an untraced program runs no tracing code.
Spans hold no bodies, keys, values or exception texts, which can quote any of those.
"""

from __future__ import annotations

import contextlib
import functools
import threading
from collections.abc import Callable, Iterator
from contextvars import ContextVar
from itertools import starmap
from typing import Any

from msgspec.structs import replace

try:
    from opentelemetry import context, propagate, trace
    from opentelemetry.trace import Span, SpanKind
except ImportError as missing:
    raise ImportError("tracing needs OpenTelemetry: pip install 'coterie[otel]'") from missing

from ...protocols.queue.messages import ACK, EXTEND, NACK, REJECTED, RELEASE, Row
from ..cache.cache import AsyncCache, Cache
from ..core.queues.records import Receiver, Subscription
from ..errors import Empty
from ..locks.lock import AsyncLock, Lock
from ..locks.rlock import AsyncRLock, RLock
from ..locks.semaphore import AsyncSemaphore, Semaphore
from ..locks.transaction import AsyncTransaction, Transaction
from ..queues.inbox import Inbox
from ..queues.message import AsyncMessage, BaseMessage, Message
from ..queues.queue import AsyncQueue, Queue
from ..queues.requests import HEADER_BYTES_MAX, HEADERS_MAX, MANY_BYTES_MAX
from ..runtime.interrupts import Guard

__all__ = ["instrument", "uninstrument"]

Method = Callable[..., Any]

LINKS_MAX = 128
VERBS = {ACK: "ack", NACK: "nack", RELEASE: "release", REJECTED: "reject", EXTEND: "extend"}


def _named(methods: str) -> dict[str, str]:
    return {method: method for method in methods.split()}


LOCK = {
    **_named("acquire release upgrade downgrade locked"),
    **dict.fromkeys(("__enter__", "__aenter__"), "acquire"),
    **dict.fromkeys(("__exit__", "__aexit__"), "release"),
}
TRANSACTION = {**_named("lock lock_all commit abort"), "__exit__": "end", "__aexit__": "end"}
QUEUE = _named(
    "ack_many join qsize empty full configure pause resume peek dead_letters purge redrive stats "
    "delete retrying dead_causes discard find delayed cancel reschedule schedule schedules "
    "unschedule groups batch"
)
CACHE = _named(
    "get get_with_meta get_many set set_many add cas incr touch delete delete_many size clear "
    "flush stats pop popitem setdefault replace ttl delete_prefix count count_recent"
)
CALLS: tuple[tuple[str, type, type, dict[str, str]], ...] = (
    ("lock", Lock, AsyncLock, LOCK),
    ("lock", RLock, AsyncRLock, LOCK),
    ("semaphore", Semaphore, AsyncSemaphore, LOCK),
    ("transaction", Transaction, AsyncTransaction, TRANSACTION),
    ("queue", Queue, AsyncQueue, QUEUE),
    ("cache", Cache, AsyncCache, CACHE),
)
"""The span prefix, the sync and async class, and the operation of each traced method."""

_tracer: trace.Tracer = trace.NoOpTracer()
_originals: list[tuple[type, str, Method]] = []
_processing: dict[BaseMessage, tuple[Span, Any]] = {}
"""The span and context token of each message whose `with` block is running."""
_outer: ContextVar[list[object]] = ContextVar("the object whose call has a span")
"""A list that is emptied afterwards, because a task started in the call copies the variable."""


def instrument(tracer_provider: trace.TracerProvider | None = None) -> None:
    """Trace all clients in this process, with the given provider or else the global one."""
    global _tracer
    uninstrument()
    _tracer = trace.get_tracer("coterie", tracer_provider=tracer_provider)
    for kind, sync_class, async_class, operations in CALLS:
        for owner, wrap in ((sync_class, _sync_call), (async_class, _async_call)):
            for name, operation in operations.items():
                if name in vars(owner):
                    _patch(owner, name, wrap, kind, operation)
    # Both APIs go through these coroutines.
    _patch(AsyncQueue, "_put", _send)
    _patch(Inbox, "receive", _receive)
    _patch(Inbox, "receive_next", _receive)
    _patch(BaseMessage, "_settle", _settle)
    _patch(BaseMessage, "_retry", _retry)
    _patch(BaseMessage, "_ack_in_background", _ack_in_background)
    _patch(Message, "__enter__", _sync_enter)
    _patch(Message, "__exit__", _sync_exit)
    _patch(AsyncMessage, "__aenter__", _async_enter)
    _patch(AsyncMessage, "__aexit__", _async_exit)


def uninstrument() -> None:
    """Stop tracing. Calls in progress still finish their spans."""
    while _originals:
        setattr(*_originals.pop())


def _patch(owner: type, name: str, wrap: Callable[..., Method], *args: str) -> None:
    method = vars(owner)[name]
    _originals.append((owner, name, method))
    wrapper = functools.wraps(method)(wrap(method, *args))
    setattr(owner, name, method.around(wrapper) if isinstance(method, Guard) else wrapper)


def _record(span: Span, error: BaseException | None) -> None:
    if isinstance(error, Exception):  # cancellation is not a failure
        span.set_attribute("error.type", type(error).__qualname__)
        span.set_status(trace.StatusCode.ERROR)


@contextlib.contextmanager
def _ending(span: Span) -> Iterator[Span]:
    """End a span after the block. It is not made current, or background tasks would inherit it."""
    try:
        yield span
    except Exception as error:
        if type(error) is not Empty:
            _record(span, error)
        raise
    finally:
        span.end()


def _call_span(kind: str, operation: str, target: Any, outer: list[object]) -> Span:
    """Start a span, unless another traced method of `target` is the caller."""
    if target in _outer.get(()):
        return trace.INVALID_SPAN
    outer.append(target)
    _outer.set(outer)
    attributes = {} if kind == "transaction" else {f"coterie.{kind}.name": target.name}
    return _tracer.start_span(f"{kind}.{operation}", kind=SpanKind.CLIENT, attributes=attributes)


def _sync_call(method: Method, kind: str, operation: str) -> Method:
    def call(self: Any, /, *args: Any, **kwargs: Any) -> Any:
        outer: list[object] = []
        result = None
        try:
            with _ending(_call_span(kind, operation, self._impl, outer)) as span:
                # Unpacking makes the call, so no signal handler runs before `result` is set.
                pending = starmap(functools.partial(method, self, **kwargs), [args])
                (result,) = pending
                if operation == "acquire":
                    span.set_attribute("coterie.acquired", bool(result))
        except BaseException:
            # Ctrl-C inside the SDK must not leave a lock held.
            if operation == "acquire" and result:
                with contextlib.suppress(Exception):
                    self.release()
            raise
        finally:
            del outer[:]  # not clear(): a signal handler could run after that call
        return result

    return call


def _async_call(method: Method, kind: str, operation: str) -> Method:
    async def call(self: Any, /, *args: Any, **kwargs: Any) -> Any:
        if self in _outer.get(()):  # under a sync call, add no code that Ctrl-C could interrupt
            return await method(self, *args, **kwargs)
        outer: list[object] = []
        try:
            with _ending(_call_span(kind, operation, self, outer)) as span:
                result = await method(self, *args, **kwargs)
                if operation == "acquire":
                    span.set_attribute("coterie.acquired", bool(result))
                return result
        finally:
            del outer[:]

    return call


def _messaging_span(operation: str, queue: str, kind: SpanKind, **options: Any) -> Span:
    attributes = {
        "messaging.system": "coterie",
        "messaging.destination.name": queue,
        "messaging.operation.name": operation,
        "messaging.operation.type": "settle" if operation in VERBS.values() else operation,
    }
    return _tracer.start_span(f"{operation} {queue}", kind=kind, attributes=attributes, **options)


def _with_context(rows: tuple[Row, ...], span: Span) -> tuple[Row, ...]:
    """Add trace headers, unless the caller set some or they would exceed a limit of the put."""
    carrier: dict[str, str] = {}
    propagate.inject(carrier, trace.set_span_in_context(span))
    traced, total = [], 0
    for row in rows:
        headers = (*row.headers, *carrier.items())
        size = sum(len(name.encode()) + len(value.encode()) for name, value in headers)
        total += len(row.body) + size
        fits = len(headers) <= HEADERS_MAX and size <= HEADER_BYTES_MAX and total <= MANY_BYTES_MAX
        if not fits or any(name in carrier for name, _ in row.headers):
            return rows
        traced.append(replace(row, headers=headers))
    return tuple(traced)


def _send(method: Method) -> Method:
    async def put(
        self: AsyncQueue,
        rows: tuple[Row, ...],
        block: bool,
        timeout: Any,
        atomic: bool,
        options: tuple[Any, ...] = (),
        *more: Any,
    ) -> Any:
        batch = atomic and not (options and len(rows) == 1)
        with _ending(_messaging_span("send", self.name, SpanKind.PRODUCER)) as span:
            if batch:
                span.set_attribute("messaging.batch.message_count", len(rows))
            traced = _with_context(rows, span)
            ids = await method(self, traced, block, timeout, atomic, options, *more)
            if ids and not batch:
                span.set_attribute("messaging.message.id", str(ids[0]))
            return ids

    return put


def _creation_context(message: BaseMessage) -> trace.SpanContext:
    sent = propagate.extract(message.headers, context.Context())
    return trace.get_current_span(sent).get_span_context()


def _receive(method: Method) -> Method:
    async def receive(self: Inbox, source: Receiver | Subscription, *others: Any) -> Any:
        name = str(source.key) if isinstance(source, Receiver) else source.name
        messages: list[BaseMessage] = []
        try:
            with _ending(_messaging_span("receive", name, SpanKind.CLIENT)) as span:
                messages = await method(self, source, *others)
                if span.is_recording():
                    if isinstance(source, Receiver) and source.max_messages > 1:
                        span.set_attribute("messaging.batch.message_count", len(messages))
                    else:
                        span.set_attribute("messaging.message.id", messages[0].id)
                    for message in messages[:LINKS_MAX]:
                        if (producer := _creation_context(message)).is_valid:
                            span.add_link(producer)
        except BaseException:
            for message in messages:  # interrupted inside the SDK
                message._release_nowait()
            raise
        return messages

    return receive


@contextlib.contextmanager
def _settling(message: BaseMessage, name: str) -> Iterator[None]:
    with _ending(_messaging_span(name, message._lease.queue.name, SpanKind.CLIENT)) as span:
        span.set_attribute("messaging.message.id", message.id)
        yield


def _settle(method: Method) -> Method:
    async def settle(self: BaseMessage, verb: int, *args: Any) -> None:
        with _settling(self, VERBS[verb]):
            await method(self, verb, *args)

    return settle


def _retry(method: Method) -> Method:
    async def retry(self: BaseMessage, /, *args: Any, **options: Any) -> None:
        with _settling(self, "retry"):
            await method(self, *args, **options)

    return retry


def _ack_in_background(method: Method) -> Method:
    traced = _settle(lambda self, verb: method(self))
    return lambda self: traced(self, ACK)


def _start_processing(message: BaseMessage) -> None:
    if message in _processing:  # a handler of `consume` has its own `with message`
        return
    parent = propagate.extract(message.headers, context.get_current())
    producer, ambient = _creation_context(message), trace.get_current_span().get_span_context()
    # The producer displaces the ambient span as the parent, so the conventions want links to both.
    links = [trace.Link(one) for one in (producer, ambient) if one.is_valid and producer.is_valid]
    queue = message._lease.queue.name
    span = _messaging_span("process", queue, SpanKind.CONSUMER, context=parent, links=links)
    span.set_attribute("messaging.message.id", message.id)
    span.set_attribute("coterie.deliveries", message.deliveries)
    _processing[message] = span, context.attach(trace.set_span_in_context(span, parent))


def _end_processing(message: BaseMessage, error: BaseException | None) -> None:
    if message in _processing:
        span, token = _processing.pop(message)
        context.detach(token)
        _record(span, error)
        span.end()


def _owns_span(message: Message) -> bool:
    """A handler with a time limit has its own thread, which cannot detach its worker's context."""
    return message._worker is None or message._worker is threading.current_thread()


def _sync_enter(method: Method) -> Method:
    def enter(self: Message) -> Any:
        entered = method(self)  # first, because a lost lease starts no block
        if _owns_span(self):
            _start_processing(self)
        return entered

    return enter


def _async_enter(method: Method) -> Method:
    async def enter(self: AsyncMessage) -> Any:
        entered = await method(self)
        _start_processing(self)
        return entered

    return enter


def _sync_exit(method: Method) -> Method:
    def leave(self: Message, *exc_info: Any) -> None:
        try:
            method(self, *exc_info)
        finally:
            if _owns_span(self):
                _end_processing(self, exc_info[1])

    return leave


def _async_exit(method: Method) -> Method:
    async def leave(self: AsyncMessage, *exc_info: Any) -> None:
        try:
            await method(self, *exc_info)
        finally:
            _end_processing(self, exc_info[1])

    return leave
