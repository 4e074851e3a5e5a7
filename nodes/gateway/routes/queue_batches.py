"""Puts and settles many messages, each with its own options, in one operation."""

from __future__ import annotations

from functools import partial
from typing import Annotated

import msgspec

from ....clients.queues.requests import IfExists, check_deliverable, make_row
from ....protocols.queue.messages import (
    ACK,
    EXTEND,
    NACK,
    REJECTED,
    RELEASE,
    STALE,
    Row,
    Settle,
    Settled,
    Settlement,
)
from ..cluster import Cluster
from ..http.errors import HttpError
from ..http.idempotency import IdempotencyCache
from ..http.routing import Request, Response, route
from .batches import MANY, convert_rows, text_or_binary
from .queries import NAME, name_in_query
from .queues import (
    DAYS_S,
    MANY_MAX,
    ONE_PER_KEY,
    ExtendBody,
    NackBody,
    Put,
    RejectBody,
    Seconds,
    TokenBody,
    message_key,
    put_rows,
)

MessageId = Annotated[str, msgspec.Meta(pattern="^[1-9][0-9]{0,17}$")]
Label = Annotated[str, msgspec.Meta(min_length=1, max_length=255)]
Ttl = Annotated[float, msgspec.Meta(gt=0, le=DAYS_S)]
Priority = Annotated[int, msgspec.Meta(ge=-128, le=127)]


class NewMessage(msgspec.Struct, forbid_unknown_fields=True, gc=False):
    """It has either `body` or `body_base64`. `delay` and `ttl` are seconds from the put. Messages
    with the same `dedup_id` are stored once in five minutes. A message with a `key` must be the
    only one in its request."""

    body: str | None = None
    body_base64: bytes | None = None
    headers: dict[str, str] | None = None
    delay: Seconds = 0.0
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
        """Enqueue all of the messages or none. A message with a key must be the only one."""
        queue = self._cluster.queue(name_in_query(request))
        messages = request.json(PutBody).messages
        rows = convert_rows("messages[{}]", messages, partial(_row, is_alone=len(messages) == 1))
        first = messages[0] if messages else NewMessage()
        return Response(await put_rows(queue, request, rows, first.key or "", first.if_exists))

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
            result = gone = Settled((STALE,) * len(rows))
            if rows:
                result = await queue._request(Settle(queue.name, rows), Settled, gone)
            outcomes = zip(rows, result.outcomes, strict=True)
            stale = [Receipt(row.token, str(row.id)) for row, one in outcomes if one == STALE]
            # As bytes, whose size the idempotency cache knows.
            content = msgspec.json.encode(MessagesSettled(len(rows) - len(stale), stale))
            return Response(content + b"\n")

        return await self._idempotency.once_shielded(request, settle)


def _row(new: NewMessage, is_alone: bool) -> Row:
    if message_key(new.key, new.if_exists) and not is_alone:
        raise ValueError(ONE_PER_KEY)
    body = text_or_binary("body", new.body, new.body_base64)
    row = make_row(body, new.delay, new.ttl, new.priority, new.dedup_id, new.group, new.headers)
    check_deliverable(row)
    return row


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
