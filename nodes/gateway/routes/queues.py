"""The /queue routes.

A put returns ids once the messages are stored. Received messages are leased; if the response cannot
be delivered, they are released without counting an attempt. Those that are recorded under an
Idempotency-Key stay leased, because a repeat may have got them.
"""

from __future__ import annotations

import asyncio
import base64
import contextlib
from codecs import BOM_UTF8
from collections.abc import Mapping, Sequence
from datetime import datetime
from typing import Annotated, cast

import msgspec

from ....clients.arguments import LEASE_MAX_S, LEASE_MIN_S
from ....clients.errors import CoterieError, Empty, StaleLease, Unavailable, is_definite
from ....clients.queues.keyed import KeyedQueue
from ....clients.queues.message import AsyncMessage
from ....clients.queues.queue import AsyncQueue
from ....clients.queues.requests import (
    GET_MAX,
    IF_EXISTS,
    IfExists,
    check_deliverable,
    check_distinct,
    due_at,
    make_row,
    row_options,
)
from ....protocols.queue.bounds import DELAY_MAX_US
from ....protocols.queue.messages import (
    ACK,
    CAUSE_BYTES_MAX,
    EXTEND,
    NACK,
    NO_OPTIONS,
    REASON_BYTES_MAX,
    REJECTED,
    STALE,
    Delivery,
    PeekedRow,
    Row,
    RowOptions,
    Settle,
    Settled,
    Settlement,
    clip,
)
from ....protocols.queue.state.dedup import put_digest
from ..cluster import Cluster
from ..http import slips
from ..http.errors import HttpError, as_bad_request
from ..http.idempotency import IdempotencyCache, digest_of, digest_of_put
from ..http.json_text import has_more_items
from ..http.openapi import name_parameter, parameter, query
from ..http.routing import BINARY_BYTES_MAX, Request, Response, route
from .batches import MANY_MAX
from .locks import TOKEN_MAX, operation_number

RECEIVED_MAX = 100
WAIT_MAX_S = 3_600.0
DELAY_MAX_S = DELAY_MAX_US / 1e6

Seconds = Annotated[float, msgspec.Meta(ge=0, le=DELAY_MAX_S)]

NAME = name_parameter("name", "the name of the queue")
MESSAGE = (NAME, parameter("message", "the id of the message", pattern="^[1-9][0-9]{0,18}$"))
_SECONDS: dict[str, object] = {"type": "number", "maximum": DELAY_MAX_S}
AT = query("at", "in place of `delay`, a time in ISO 8601 with its zone", format="date-time")
OPTIONS = (
    query("delay", "seconds until the messages can be received", minimum=0, **_SECONDS),
    AT,
    query("ttl", "seconds until the messages expire", exclusiveMinimum=0, **_SECONDS),
    query("priority", "highest first", type="integer", minimum=-128, maximum=127),
    query(
        "group",
        "its messages are delivered in order, and groups take turns",
        minLength=1,
        maxLength=255,
    ),
    query("key", "names the message", minLength=1, maxLength=255),
    query(
        "if_exists",
        "if a message with the key waits: keep it and return its id (the default), replace it, add"
        " this one too, or raise KeyExists",
        enum=list(IF_EXISTS),
    ),
    query("headers", "the headers of each message, as a JSON object of strings"),
    query(
        "batch",
        "required for a JSON list: true makes each item a message, and false the whole list",
        enum=["true", "false"],
    ),
)
BODY = "The message, or with batch=true a JSON list of them"
ON_MESSAGE = "POST /queue/{name}/{message}"
ONE_PER_KEY = "a key identifies one message; to give each its own, use POST /api/queue/put"


class Put(msgspec.Struct):
    """The message ids, in request order."""

    ids: list[str]


class ReceiveBody(msgspec.Struct, forbid_unknown_fields=True):
    """Receive up to `max` messages, waiting up to `timeout` seconds for the first."""

    max: Annotated[int, msgspec.Meta(ge=1, le=RECEIVED_MAX)] = 1
    timeout: Annotated[float, msgspec.Meta(ge=0, le=WAIT_MAX_S)] = 0.0


class Received(msgspec.Struct, omit_defaults=True):
    """A message leased for the queue's visibility timeout. Pass `token` to ack, nack, extend or
    reject it. A body that is not UTF-8 is returned in `body_base64`. `due_at` is the Unix time that
    a put, a move or a retry last gave it."""

    id: str
    token: int
    deliveries: int
    enqueued_at: float
    body: str | None = None
    body_base64: str | None = None
    headers: dict[str, str] = {}
    key: str | None = None
    group: str | None = None
    due_at: float | None = None


class ReceivedList(msgspec.Struct):
    """`messages` is empty if none arrived before the timeout."""

    messages: list[Received]


class TokenBody(msgspec.Struct, forbid_unknown_fields=True):
    """`token` is the lease token returned with the message."""

    token: Annotated[int, msgspec.Meta(ge=1, le=TOKEN_MAX)]


class NackBody(TokenBody, forbid_unknown_fields=True):
    """`delay` is the seconds until the message can be received again. The message keeps 500 bytes
    of `reason`, which is read as "type: text"."""

    delay: Seconds = 0.0
    reason: str = ""

    def __post_init__(self) -> None:
        self.reason = clip(self.reason, CAUSE_BYTES_MAX)


class ExtendBody(TokenBody, forbid_unknown_fields=True):
    """`seconds` is the new lease duration, counted from now."""

    seconds: Annotated[float, msgspec.Meta(ge=LEASE_MIN_S, le=LEASE_MAX_S)]


class RejectBody(TokenBody, forbid_unknown_fields=True):
    """The dead letter keeps about 1,000 bytes of `reason`."""

    reason: str = ""

    def __post_init__(self) -> None:
        self.reason = clip(self.reason, REASON_BYTES_MAX)


class MessageSettled(msgspec.Struct):
    settled: bool = True


class QueueSettings(msgspec.Struct):
    visibility: float
    max_deliveries: int
    max_length: int | None
    max_bytes: int | None
    on_full: str
    dead_retention: float | None
    group_concurrency: int
    group_order: bool
    group_rate: str | None
    max_rate: str | None


class QueueStats(msgspec.Struct):
    """`oldest` is the age of the oldest ready message in seconds. The counters from `put` to
    `duplicates` are totals since the queue was created."""

    name: str
    ready: int
    delayed: int
    leased: int
    dead: int
    bytes: int
    oldest: float
    paused: bool
    consumers: int
    idle: int | None
    held: int
    unreadable: int
    retrying: int
    running: int
    longest: float
    failing: bool
    full: str
    put: int
    delivered: int
    redelivered: int
    acked: int
    failed: int
    dropped: int
    expired: int
    duplicates: int
    schedules: int
    settings: QueueSettings
    configured: list[str]
    partition: int
    primary: str | None


class QueueRoutes:
    def __init__(self, cluster: Cluster, replayed: IdempotencyCache) -> None:
        self._cluster = cluster
        self._idempotency = replayed

    @route("GET /queue/{name}", QueueStats, NAME, errors=[404])
    async def stats(self, request: Request) -> Response:
        """Get a queue's statistics and settings."""
        queue = self._cluster.queue(request.name)
        await require_queue(queue)
        return Response(msgspec.convert(await queue.stats(), QueueStats))

    @route("POST /queue/{name}", Put, NAME, *OPTIONS, body=BODY, errors=[409])
    async def put(self, request: Request) -> Response:
        """Enqueue the body as one message, or with batch=true the items of a JSON list, all or
        none. Strings in such a list are stored as text, other values as JSON."""
        given = request.query
        queue = self._cluster.queue(request.name)
        delay, ttl = request.duration("delay") or 0.0, request.duration("ttl")
        priority = _priority(given.get("priority", "0"))
        options = delay, ttl, priority, None, given.get("group"), _headers(given)
        if "key" in given and given.get("batch") == "true":
            raise HttpError(400, "BadRequest", ONE_PER_KEY)
        if_exists = cast(IfExists, given.get("if_exists", "keep"))
        try:
            at = time_in_query(request)
            own = options_of(given.get("key"), if_exists, at)
            rows = [timed(make_row(body, *options), at) for body in _bodies(request)]
        except ValueError as error:
            raise HttpError(400, "BadRequest", str(error)) from None
        if len(rows) * len(given.get("headers", "").encode()) > BINARY_BYTES_MAX:
            text = f"the headers of all messages exceed {BINARY_BYTES_MAX} bytes; split the request"
            raise HttpError(413, "TooLarge", text)
        return Response(await put_rows(queue, request, rows, [own] * len(rows)))

    @route("POST /queue/{name}/receive", ReceivedList, NAME, body=ReceiveBody)
    async def receive(self, request: Request) -> Response:
        """Receive and lease messages. If the caller disconnects first, they return to the queue,
        unless the result is already stored under an Idempotency-Key."""
        body = request.json(ReceiveBody)
        return await self._idempotency.once(request, lambda: self._receive(request, body))

    async def _receive(self, request: Request, body: ReceiveBody) -> Response:
        queue = self._cluster.queue(request.name)
        if self._cluster.is_keyed(request):
            received = await _receive_once(queue, digest_of(request), body)
            # With `confirm`, a wait that has outlasted its caller's token gets no messages.
            return Response(ReceivedList(received), confirm=lambda _: None)
        messages = await _lease(queue, body)

        def confirm(written: bool) -> None:
            if not written:
                _release(messages)

        return Response(ReceivedList([_received(message) for message in messages]), confirm=confirm)

    @route(f"{ON_MESSAGE}/ack", MessageSettled, *MESSAGE, body=TokenBody, errors=[409])
    async def ack(self, request: Request) -> Response:
        """Acknowledge a message and remove it."""
        return await self._settle(request, request.json(TokenBody), ACK)

    @route(
        f"{ON_MESSAGE}/nack", MessageSettled, *MESSAGE, body=NackBody, errors=[409], is_batch=True
    )
    async def nack(self, request: Request) -> Response:
        """Return a message for redelivery."""
        body = request.json(NackBody, mend=True)
        return await self._settle(request, body, NACK, body.delay, body.reason)

    @route(f"{ON_MESSAGE}/extend", MessageSettled, *MESSAGE, body=ExtendBody, errors=[409])
    async def extend(self, request: Request) -> Response:
        """Extend a message's lease."""
        body = request.json(ExtendBody)
        return await self._settle(request, body, EXTEND, body.seconds)

    @route(
        f"{ON_MESSAGE}/reject",
        MessageSettled,
        *MESSAGE,
        body=RejectBody,
        errors=[409],
        is_batch=True,
    )
    async def reject(self, request: Request) -> Response:
        """Move a message to the dead letters."""
        body = request.json(RejectBody, mend=True)
        return await self._settle(request, body, REJECTED, reason=body.reason)

    async def _settle(
        self, request: Request, body: TokenBody, verb: int, seconds: float = 0.0, reason: str = ""
    ) -> Response:
        queue = self._cluster.queue(request.name, request)
        message = operation_number(request.message, "message id")
        argument_us = round(seconds * 1e6)

        async def settle() -> Response:
            if self._cluster.is_keyed(request):  # It needs an operation of its own.
                row = Settlement(message, body.token, verb, argument_us, reason)
                if STALE in (await queue._request(Settle(queue.name, (row,)), Settled)).outcomes:
                    raise StaleLease
            else:
                await queue._settle(message, body.token, verb, argument_us, reason)
            return Response(MessageSettled())

        try:
            return await self._idempotency.once_shielded(request, settle)
        except StaleLease:
            raise stale(message) from None


def stale(message: int) -> HttpError:
    text = f"message {message} was redelivered or removed; see GET /queue/NAME"
    return HttpError(409, "StaleLease", text)


async def require_queue(queue: AsyncQueue) -> None:
    if await queue._get_stats() is None:
        text = f"there is no queue {queue.name!r}; putting a message creates it"
        raise HttpError(404, "NotFound", text)


def time_in_query(request: Request) -> datetime | None:
    """Return the parameter `at`. Raises ValueError."""
    if (text := request.query.get("at")) is None:
        return None
    try:
        return datetime.fromisoformat(text)
    except ValueError:
        problem = f"at must be like 2030-05-01T09:00:00Z, with a + as %2B; not {text!r:.100}"
        raise ValueError(problem) from None


def timed(row: Row, at: datetime | None) -> Row:
    """Return the row that is due `at` a time, if one is given. Raises ValueError."""
    row = row if at is None else due_at(row, at)
    check_deliverable(row)
    return row


def options_of(key: str | None, if_exists: IfExists, at: datetime | None) -> RowOptions:
    """Raises ValueError."""
    if key in slips.UNSET:  # All such messages would count as one.
        raise ValueError(f"the key {key!r} is a placeholder; give the message's own key, or none")
    return row_options(key, if_exists, at is not None)


async def put_rows(
    queue: AsyncQueue, request: Request, rows: Sequence[Row], options: Sequence[RowOptions]
) -> Put:
    """Store the rows, once for each Idempotency-Key."""
    with as_bad_request():
        check_distinct(options)
    own = () if options.count(NO_OPTIONS) == len(options) else tuple(options)
    if not request.idempotency_key():
        return Put(await queue._put_rows(tuple(rows), own))
    once = KeyedQueue(queue, put_digest(queue.name, digest_of_put(request)))
    return Put([str(number) for number in await once.put(tuple(rows), own)])


async def _lease(queue: AsyncQueue, body: ReceiveBody) -> list[AsyncMessage]:
    try:
        return await queue._receive_for_another(min(body.max, GET_MAX), body.timeout)
    except Unavailable as error:  # it may be an `Empty` too
        raise Unavailable(str(error)) from None
    except Empty:
        return []


def _release(messages: Sequence[AsyncMessage]) -> None:
    for message in messages:
        message._release_nowait()


async def _receive_once(queue: AsyncQueue, digest: bytes, body: ReceiveBody) -> list[Received]:
    """Return the messages of the first run that recorded any."""
    keyed = KeyedQueue(queue, digest)

    async def offer(messages: list[AsyncMessage]) -> list[Received]:
        leases = tuple((int(message.id), message.token) for message in messages)
        try:
            first = await keyed.record(leases)
        except CoterieError as error:
            if is_definite(error):
                _release(messages)
            raise
        if first == leases:
            return [_received(message) for message in messages]
        _release(messages)
        return [_received_again(*found) for found in await keyed.read(first)]

    if earlier := await keyed.record():
        return [_received_again(*found) for found in await keyed.read(earlier)]
    # Even if the caller leaves, its messages must be either recorded or released.
    return await asyncio.shield(offer(await _lease(queue, body)))


def _headers(given: Mapping[str, str]) -> dict[str, str] | None:
    if "headers" not in given:
        return None
    try:
        return msgspec.json.decode(given["headers"], type=dict[str, str])
    except (msgspec.DecodeError, UnicodeError) as error:
        text = f"headers must be a JSON object of strings: {error}"
        raise HttpError(400, "BadRequest", text) from None


def _bodies(request: Request) -> list[bytes]:
    """Return the message bodies in a request."""
    kind = request.headers.get("Content-Type", "").partition(";")[0].strip().lower()
    array = request.body.removeprefix(BOM_UTF8)
    batch = request.query.get("batch")
    if batch not in (None, "true", "false"):
        raise HttpError(400, "BadRequest", "batch must be true or false")
    if batch is None and kind == "application/json" and array.lstrip().startswith(b"["):
        text = (
            "the body is a JSON list: add batch=false to the query to store it as one message, or"
            " batch=true to store each item as a message"
        )
        raise HttpError(400, "BadRequest", text)
    if batch != "true":
        return [request.body]
    try:
        if has_more_items(array, MANY_MAX):
            text = f"the messages exceed the limit of {MANY_MAX}; split the request"
            raise HttpError(413, "TooLarge", text)
        items = msgspec.json.decode(array, type=list[msgspec.Raw])
        return [
            msgspec.json.decode(item, type=str).encode()
            if bytes(item).startswith(b'"')
            else bytes(item)
            for item in items
        ]
    except (msgspec.DecodeError, UnicodeError, RecursionError) as error:
        raise HttpError(400, "BadRequest", f"a batch must be a JSON list: {error}") from None


def _priority(text: str) -> int:
    with contextlib.suppress(ValueError):
        if float(text).is_integer():
            return int(float(text))
    raise HttpError(400, "BadRequest", f"priority must be an integer, not {text[:40]!r}")


def _received(message: AsyncMessage) -> Received:
    return _received_again(message._lease.delivery, message.token)


def _received_again(row: Delivery | PeekedRow, token: int) -> Received:
    shown, body = Received(str(row.id), token, row.deliveries, row.wall_us / 1e6), row.body
    shown.headers, shown.due_at = dict(row.headers), row.given_due_us / 1e6 or None
    shown.key, shown.group = row.key or None, row.group or None
    try:
        shown.body = body.decode()
    except UnicodeDecodeError:
        shown.body_base64 = base64.b64encode(body).decode()
    return shown
