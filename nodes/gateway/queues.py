"""The room /queue: messages over HTTP.

The law: what was put is told by its ids once it is kept; what is received is leased, and given back
uncounted if its caller was not there to get it. A repetition under an Idempotency-Key puts nothing
twice, at whichever node; what this node answered to it is answered again.
"""

from __future__ import annotations

import base64
import contextlib
import math
from collections.abc import Sequence
from typing import Annotated, Any

import msgspec

from ...clients.arguments import LEASE_MAX_S, LEASE_MIN_S
from ...clients.errors import Empty, StaleLease
from ...clients.queues.message import AsyncMessage
from ...protocols.queue.messages import ACK, EXTEND, NACK, REJECTED, Row
from .cluster import Cluster
from .errors import Refusal
from .idempotency import Repetitions, place_of
from .locks import NAME, TOKEN_MAX, operation_number
from .openapi import answers, idempotency, parameter, reads, reads_anything
from .routing import Answered, Asked, Route

PUT_BYTES_MAX = 1024 * 1024
MANY_MAX = 1_000
RECEIVED_MAX = 100
WAIT_MAX_S = 3_600.0
DAYS_S = 366 * 86_400.0

Seconds = Annotated[float, msgspec.Meta(ge=0, le=DAYS_S)]


class Put(msgspec.Struct):
    """The ids of the messages, in their order."""

    ids: list[str]


class ReceiveBody(msgspec.Struct, forbid_unknown_fields=True):
    """`max`: at most so many messages; `timeout`: seconds to wait for the first."""

    max: Annotated[int, msgspec.Meta(ge=1, le=RECEIVED_MAX)] = 1
    timeout: Annotated[float, msgspec.Meta(ge=0, le=WAIT_MAX_S)] = 0.0


class Received(msgspec.Struct, omit_defaults=True):
    """A message that is yours until its visibility is over. `token` goes with what you say of it.
    A body that is no text comes in `body_base64`."""

    id: str
    token: int
    deliveries: int
    enqueued_at: float
    body: str | None = None
    body_base64: str | None = None
    headers: dict[str, str] = {}


class ReceivedList(msgspec.Struct):
    """None if nothing came in time."""

    messages: list[Received]


class TokenBody(msgspec.Struct, forbid_unknown_fields=True):
    """`token`: as it was received."""

    token: Annotated[int, msgspec.Meta(ge=1, le=TOKEN_MAX)]


class NackBody(TokenBody, forbid_unknown_fields=True):
    """`delay`: seconds until it may be received again."""

    delay: Seconds = 0.0


class ExtendBody(TokenBody, forbid_unknown_fields=True):
    """`seconds`: how long it is yours from now on."""

    seconds: Annotated[float, msgspec.Meta(ge=LEASE_MIN_S, le=LEASE_MAX_S)]


class RejectBody(TokenBody, forbid_unknown_fields=True):
    """`reason`: kept with the dead letter."""

    reason: Annotated[str, msgspec.Meta(max_length=250)] = ""


class MessageSettled(msgspec.Struct):
    settled: bool = True


class QueueSettings(msgspec.Struct):
    visibility: float
    max_deliveries: int
    max_length: int | None
    max_bytes: int | None
    on_full: str


class QueueStats(msgspec.Struct):
    """How a queue stands; `oldest`: seconds the oldest ready message has been in it. The counts
    from `put` on are since it was made."""

    name: str
    ready: int
    delayed: int
    leased: int
    dead: int
    bytes: int
    oldest: float
    paused: bool
    consumers: int
    put: int
    delivered: int
    redelivered: int
    acked: int
    dropped: int
    expired: int
    duplicates: int
    settings: QueueSettings
    partition: int
    primary: str | None


class Queues:
    def __init__(self, cluster: Cluster) -> None:
        self._cluster = cluster
        self._repetitions = Repetitions()

    def routes(self) -> Sequence[Route]:
        named = parameter(
            "name", "the name of the queue", minLength=1, maxLength=255, pattern=NAME,
        )  # fmt: skip
        message = parameter("message", "the id of the message", pattern="^[1-9][0-9]{0,18}$")

        def query(name: str, text: str, **schema: Any) -> dict[str, Any]:
            return parameter(name, text, place="query", **schema)

        seconds = {"type": "number", "minimum": 0, "maximum": DAYS_S}
        options = [
            query("delay", "seconds until they may be received", **seconds),
            query(
                "ttl",
                "seconds after which they are dropped",
                type="number",
                exclusiveMinimum=0,
                maximum=DAYS_S,
            ),
            query("priority", "higher first", type="integer", minimum=-128, maximum=127),
            query("group", "received in order, one at a time", minLength=1, maxLength=255),
        ]
        settling: list[tuple[str, Any, type[Any], str]] = [
            ("ack", self.ack, TokenBody, "The message is done with"),
            ("nack", self.nack, NackBody, "It is to be received again"),
            ("extend", self.extend, ExtendBody, "Keep it for longer"),
            ("reject", self.reject, RejectBody, "It goes to the dead letters"),
        ]
        return [
            Route("GET", "/queue/{name}", self.look, {
                "summary": "How a queue stands",
                "parameters": [named],
                **answers({200: QueueStats}, 400, 404),
            }),
            Route("POST", "/queue/{name}", self.put, {
                "summary": "Put a message: the body; or several, all or none: a list, if it is "
                "JSON, of texts (each as it is) or other values (each as JSON)",
                "parameters": [named, *options],
                **reads_anything("The message, or a JSON list of them"),
                "x-idempotency": idempotency(),
                **answers({200: Put}, 400, 408, 413, 415, 417),
            }, raw=True, body_bytes=PUT_BYTES_MAX),
            Route("POST", "/queue/{name}/receive", self.receive, {
                "summary": "Receive messages; they are leased to you",
                "parameters": [named],
                **reads(ReceiveBody),
                **answers({200: ReceivedList}, 400, 408, 413, 415, 417),
            }),
            *[
                Route("POST", "/queue/{name}/{message}/" + verb, handler, {
                    "summary": text,
                    "parameters": [named, message],
                    **reads(kind),
                    **answers({200: MessageSettled}, 400, 408, 409, 413, 415, 417),
                })
                for verb, handler, kind, text in settling
            ],
        ]  # fmt: skip

    async def look(self, asked: Asked) -> Answered:
        asked.parameters()
        queue = self._cluster.queue(asked.name)
        if await queue._standing() is None:
            text = f"there is no queue {asked.name!r}; the first message put makes it"
            raise Refusal(404, "NotFound", text)
        return Answered(msgspec.convert(await queue.stats(), QueueStats))

    async def put(self, asked: Asked) -> Answered:
        given = asked.parameters("delay", "ttl", "priority", "group")
        queue, key = self._cluster.queue(asked.name), asked.idempotency_key()
        delay, ttl = _number(given, "delay") or 0.0, _number(given, "ttl")
        priority = _number(given, "priority") or 0.0
        if priority % 1:
            raise Refusal(400, "BadRequest", f"priority is an integer, not {priority:g}")
        rows: list[Row] = []
        try:
            for place, body in enumerate(_bodies(asked)):
                dedup_id = f"http-{place_of(asked, 'put', key).hex()}-{place}" if key else None
                group = given.get("group")
                rows.append(queue._row(body, delay, ttl, int(priority), dedup_id, group, None))
        except ValueError as error:
            raise Refusal(400, "BadRequest", str(error)) from None
        return Answered(Put(await queue._put_rows(tuple(rows))))

    async def receive(self, asked: Asked) -> Answered:
        asked.parameters()
        body = asked.json(ReceiveBody)
        return await self._repetitions.once(
            asked, "receive", lambda: self._receive(asked.name, body)
        )

    async def _receive(self, name: str, body: ReceiveBody) -> Answered:
        queue = self._cluster.queue(name)
        messages: list[AsyncMessage] = []
        with contextlib.suppress(Empty):
            messages = await queue._get_within(body.max, body.timeout)

        def confirm(written: bool) -> None:
            for message in () if written else messages:
                message._let_go()

        return Answered(ReceivedList([_received(message) for message in messages]), confirm=confirm)

    async def ack(self, asked: Asked) -> Answered:
        return await self._settle(asked, asked.json(TokenBody), ACK)

    async def nack(self, asked: Asked) -> Answered:
        body = asked.json(NackBody)
        return await self._settle(asked, body, NACK, body.delay)

    async def extend(self, asked: Asked) -> Answered:
        body = asked.json(ExtendBody)
        return await self._settle(asked, body, EXTEND, body.seconds)

    async def reject(self, asked: Asked) -> Answered:
        body = asked.json(RejectBody)
        return await self._settle(asked, body, REJECTED, reason=body.reason)

    async def _settle(
        self, asked: Asked, body: TokenBody, verb: int, seconds: float = 0.0, reason: str = ""
    ) -> Answered:
        asked.parameters()
        queue = self._cluster.queue(asked.name)
        message = operation_number(asked.message, "id of a message")
        argument_us = round(seconds * 1e6)

        async def settle() -> Answered:
            await queue._settle(message, body.token, verb, argument_us, reason)
            return Answered(MessageSettled())

        try:
            return await self._repetitions.to_its_end(asked, f"{asked.message} {verb}", settle)
        except StaleLease:
            text = f"message {message} was received again since, or is gone; see GET /queue/NAME"
            raise Refusal(409, "StaleLease", text) from None


def _bodies(asked: Asked) -> list[bytes]:
    """The messages of a request."""
    kind = asked.headers.get("Content-Type", "").partition(";")[0].strip().lower()
    if kind != "application/json" or not asked.body.lstrip().startswith(b"["):
        return [asked.body]
    try:
        items = msgspec.json.decode(asked.body, type=list[msgspec.Raw])
        if len(items) > MANY_MAX:
            text = f"{len(items)} messages; at most {MANY_MAX} are put by one request"
            raise Refusal(413, "TooLarge", text)
        return [
            msgspec.json.decode(item, type=str).encode()
            if bytes(item).startswith(b'"')
            else bytes(item)
            for item in items
        ]
    except (msgspec.DecodeError, UnicodeError, RecursionError) as error:
        raise Refusal(400, "BadRequest", f"the list: {error}") from None


def _number(given: dict[str, str], name: str) -> float | None:
    """A parameter that is a number. Raises `Refusal`."""
    text = given.get(name)
    if text is None:
        return None
    with contextlib.suppress(ValueError):
        number = float(text)
        if math.isfinite(number):
            return number
    raise Refusal(400, "BadRequest", f"{name} is a number, not {text[:40]!r}")


def _received(message: AsyncMessage) -> Received:
    shown = Received(message.id, message.token, message.deliveries, message.enqueued_at)
    shown.headers = message.headers
    try:
        shown.body = message.body.decode()
    except UnicodeDecodeError:
        shown.body_base64 = base64.b64encode(message.body).decode()
    return shown
