"""Puts and settles many messages, each with its own options, in one operation."""

from __future__ import annotations

from typing import Annotated

import msgspec

from ...clients.queues.requests import check_deliverable, make_row
from ...protocols.queue.messages import (
    ACK,
    EXTEND,
    NACK,
    REJECTED,
    STALE,
    Row,
    Settle,
    Settled,
    Settlement,
)
from .batches import MANY, convert_rows, text_or_binary
from .cluster import Cluster
from .dashboard.queries import NAME, name_in_query
from .errors import HttpError
from .idempotency import IdempotencyCache
from .queues import (
    DAYS_S,
    MANY_MAX,
    ExtendBody,
    NackBody,
    Put,
    RejectBody,
    Seconds,
    TokenBody,
    put_rows,
)
from .routing import Request, Response, route

MessageId = Annotated[str, msgspec.Meta(pattern="^[1-9][0-9]{0,17}$")]
Label = Annotated[str, msgspec.Meta(min_length=1, max_length=255)]


class NewMessage(msgspec.Struct, forbid_unknown_fields=True, gc=False):
    """It has either `body` or `body_base64`. `delay` and `ttl` are seconds from the put. Messages
    with the same `dedup_id` are stored once in five minutes."""

    body: str | None = None
    body_base64: bytes | None = None
    headers: dict[str, str] | None = None
    delay: Seconds = 0.0
    ttl: Annotated[float, msgspec.Meta(gt=0, le=DAYS_S)] | None = None
    priority: Annotated[int, msgspec.Meta(ge=-128, le=127)] = 0
    group: Label | None = None
    dedup_id: Label | None = None


class PutBody(msgspec.Struct, forbid_unknown_fields=True):
    messages: Annotated[list[NewMessage], MANY]


class Receipt(TokenBody):
    """The `id` and `token` of a received message."""

    id: MessageId


class Nack(NackBody, kw_only=True):
    id: MessageId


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


class MessagesSettled(msgspec.Struct):
    """The `stale` messages were redelivered or are gone. `settled` counts the others."""

    settled: int
    stale: list[Receipt]


class QueueBatchRoutes:
    def __init__(self, cluster: Cluster, idempotency: IdempotencyCache) -> None:
        self._cluster = cluster
        self._idempotency = idempotency

    @route("POST /api/queue/put", Put, NAME, body=PutBody, is_batch=True)
    async def put(self, request: Request) -> Response:
        """Enqueue all of the messages or none."""
        queue = self._cluster.queue(name_in_query(request))
        rows = convert_rows("messages[{}]", request.json(PutBody).messages, _row)
        return Response(await put_rows(queue, request, rows))

    @route("POST /api/queue/settle", MessagesSettled, NAME, body=SettleBody, is_batch=True)
    async def settle(self, request: Request) -> Response:
        """Acknowledge, return, extend or reject many messages."""
        queue = self._cluster.queue(name_in_query(request), request)
        rows = _settlements(request.json(SettleBody, mend=True))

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


def _row(new: NewMessage) -> Row:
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
    )
    if len(rows) > MANY_MAX:
        text = f"ack, nack, extend and reject hold over {MANY_MAX} messages; split the request"
        raise HttpError(400, "BadRequest", text)
    return rows
