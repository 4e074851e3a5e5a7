"""Puts and settles many messages, each with its own options, in one operation."""

from __future__ import annotations

from datetime import datetime
from typing import Annotated

import msgspec

from ....clients.queues.requests import IfExists, make_row
from ....protocols.queue.messages import (
    ACK,
    EXTEND,
    NACK,
    REJECTED,
    RELEASE,
    STALE,
    Peek,
    Peeked,
    Retry,
    Row,
    RowOptions,
    Settle,
    Settled,
    Settlement,
)
from ..cluster import Cluster
from ..http.errors import HttpError, as_bad_request
from ..http.idempotency import IdempotencyCache
from ..http.routing import Request, Response, route
from .batches import MANY, MANY_MAX, convert_rows, text_or_binary
from .queries import NAME, name_in_query
from .queues import (
    DELAY_MAX_S,
    ExtendBody,
    MessageSettled,
    NackBody,
    Put,
    RejectBody,
    Seconds,
    TokenBody,
    options_of,
    put_rows,
    stale,
    timed,
)

MessageId = Annotated[str, msgspec.Meta(pattern="^[1-9][0-9]{0,17}$")]
Label = Annotated[str, msgspec.Meta(min_length=1, max_length=255)]
Ttl = Annotated[float, msgspec.Meta(gt=0, le=DELAY_MAX_S)]
Priority = Annotated[int, msgspec.Meta(ge=-128, le=127)]


class NewMessage(msgspec.Struct, forbid_unknown_fields=True, gc=False):
    """It has either `body` or `body_base64`. `delay` and `ttl` are seconds from the put. `at` is a
    time in place of `delay`. Messages with the same `dedup_id` are stored once in five minutes."""

    body: str | None = None
    body_base64: bytes | None = None
    headers: dict[str, str] | None = None
    delay: Seconds = 0.0
    at: Annotated[datetime, msgspec.Meta(tz=True)] | None = None
    ttl: Ttl | None = None
    priority: Priority = 0
    group: Label | None = None
    dedup_id: Label | None = None
    key: Label | None = None
    if_exists: IfExists = "keep"


class PutBody(msgspec.Struct, forbid_unknown_fields=True):
    messages: Annotated[list[NewMessage], MANY]


class Receipt(TokenBody):
    """The `id` and `token` of a received message."""

    id: MessageId


class Nack(NackBody, kw_only=True):
    id: MessageId


class Release(Receipt):
    """Returns a message without counting its delivery. It is due again in `delay` seconds."""

    delay: Seconds = 0.0


class RetryBody(Nack, forbid_unknown_fields=True):
    """It has the message's new `body` or `body_base64`. With a `reason`, the queue counts a
    failure."""

    body: str | None = None
    body_base64: bytes | None = None


class Extend(ExtendBody):
    id: MessageId


class Reject(RejectBody, kw_only=True):
    id: MessageId


class SettleBody(msgspec.Struct, forbid_unknown_fields=True):
    """Up to 1,000 messages in all."""

    ack: Annotated[list[Receipt], MANY] = []
    nack: Annotated[list[Nack], MANY] = []
    extend: Annotated[list[Extend], MANY] = []
    reject: Annotated[list[Reject], MANY] = []
    release: Annotated[list[Release], MANY] = []


class MessagesSettled(msgspec.Struct):
    """The `stale` messages were redelivered or are gone. `settled` counts the others."""

    settled: int
    stale: list[Receipt]


class QueueBatchRoutes:
    def __init__(self, cluster: Cluster, idempotency: IdempotencyCache) -> None:
        self._cluster = cluster
        self._idempotency = idempotency

    @route("POST /api/queue/put", Put, NAME, body=PutBody, errors=[409], is_batch=True)
    async def put(self, request: Request) -> Response:
        """Enqueue all of the messages or none."""
        queue = self._cluster.queue(name_in_query(request))
        messages = request.json(PutBody).messages
        pairs = convert_rows("messages[{}]", messages, _row)
        rows, options = [row for row, _ in pairs], [own for _, own in pairs]
        return Response(await put_rows(queue, request, rows, options))

    @route(
        "POST /api/queue/settle",
        MessagesSettled,
        NAME,
        body=SettleBody,
        errors=[409],
        is_batch=True,
    )
    async def settle(self, request: Request) -> Response:
        """Acknowledge, return, extend, reject or release many messages."""
        queue = self._cluster.queue(name_in_query(request), request)
        body = request.json(SettleBody, mend=True)
        rows = _settlements(body)

        async def settle() -> Response:
            result = missing = Settled((STALE,) * len(rows))
            if rows:
                result = await queue._request(Settle(queue.name, rows), Settled, missing)
            outcomes = zip(rows, result.outcomes, strict=True)
            gone = [Receipt(row.token, str(row.id)) for row, one in outcomes if one == STALE]
            # As bytes, whose size the idempotency cache knows.
            content = msgspec.json.encode(MessagesSettled(len(rows) - len(gone), gone))
            return Response(content + b"\n")

        return await self._idempotency.once_shielded(request, settle)

    @route(
        "POST /api/queue/retry", MessageSettled, NAME, body=RetryBody, errors=[409], is_batch=True
    )
    async def retry(self, request: Request) -> Response:
        """Make a received message wait again with a new body. That uses up no delivery."""
        name, given = name_in_query(request), request.json(RetryBody)
        with as_bad_request():
            new = make_row(text_or_binary("body", given.body, given.body_base64), given.delay)

        async def retry() -> Response:
            message, row, due_us = int(given.id), new, new.wall_us + new.delay_us
            read = Peek(name, id=message)
            for old in (
                await self._cluster.queue(name)._request(read, Peeked, Peeked(()))
            ).messages:
                row = msgspec.structs.replace(new, headers=old.headers, wall_us=old.wall_us)
            operation = Retry(name, message, given.token, row, due_us, given.reason)
            queue = self._cluster.queue(name, request)
            if STALE in (await queue._request(operation, Settled, Settled((STALE,)))).outcomes:
                raise stale(message)
            return Response(MessageSettled())

        return await self._idempotency.once_shielded(request, retry)


def _row(new: NewMessage) -> tuple[Row, RowOptions]:
    options = options_of(new.key, new.if_exists, new.at)
    body = text_or_binary("body", new.body, new.body_base64)
    row = make_row(body, new.delay, new.ttl, new.priority, new.dedup_id, new.group, new.headers)
    return timed(row, new.at), options


def _settlements(body: SettleBody) -> tuple[Settlement, ...]:
    rows = (
        *[Settlement(int(m.id), m.token, ACK) for m in body.ack],
        *[Settlement(int(m.id), m.token, NACK, round(m.delay * 1e6), m.reason) for m in body.nack],
        *[Settlement(int(m.id), m.token, EXTEND, round(m.seconds * 1e6)) for m in body.extend],
        *[Settlement(int(m.id), m.token, REJECTED, 0, m.reason) for m in body.reject],
        *[Settlement(int(m.id), m.token, RELEASE, round(m.delay * 1e6)) for m in body.release],
    )
    if len(rows) > MANY_MAX:
        lists = "ack, nack, extend, reject and release"
        text = f"{lists} hold over {MANY_MAX} messages; split the request"
        raise HttpError(400, "BadRequest", text)
    return rows
