"""The /topic routes: publishing, and subscribing with server-sent events."""

from __future__ import annotations

import asyncio
import base64
import codecs
from collections.abc import AsyncGenerator, Iterator

import msgspec

from ....clients.errors import CoterieError
from ....clients.topics import AsyncTopic, TopicMessage
from ..cluster import Cluster
from ..http.errors import HttpError, to_http_error
from ..http.event_source import EVENT_ID, EVENT_STREAM, error_event
from ..http.idempotency import IdempotencyCache
from ..http.openapi import name_parameter
from ..http.pacing import Pacer
from ..http.routing import Request, Response, route
from ..shared_topics import SharedTopics, StreamBuffers

HEARTBEAT_S = 15.0
"""An idle stream gets a comment this often, so that proxies keep it open."""

STREAMS_MAX = 512
"""Leaves a node's other requests a third of their limit."""

PART_BYTES = 12 << 10
"""A body is encoded in parts, because JSON can make it six times as large, and streams share only
the original. A multiple of 3, so that base64 pads only the last."""

NAME = name_parameter("name", "the name of the topic")


class Published(msgspec.Struct):
    """How many clients subscribed. A node's event streams count as one client per user."""

    subscribers: int


class TopicRoutes:
    """All users' routes share `streams`, which bounds the open event streams."""

    def __init__(
        self,
        cluster: Cluster,
        replayed: IdempotencyCache,
        streams: asyncio.Semaphore,
        pacer: Pacer,
        buffers: StreamBuffers,
    ) -> None:
        self._cluster = cluster
        self._idempotency = replayed
        self._streams = streams
        self._pacer = pacer
        self._shared = SharedTopics(buffers)

    @route("POST /topic/{name}", Published, NAME, body="The message")
    async def publish(self, request: Request) -> Response:
        """Publish the body as one message."""
        topic = AsyncTopic(self._cluster.channel(request), request.name)

        async def publish() -> Response:
            return Response(Published(await topic.publish(request.body)))

        return await self._idempotency.once_shielded(request, publish)

    @route("GET /topic/{name}", EVENT_STREAM, NAME)
    async def subscribe(self, request: Request) -> Response:
        """Subscribe. Each event's data is JSON, with `missed` and either `body` or, if that is not
        UTF-8, `body_base64`. With Last-Event-ID, the first one has `missed` set."""
        topic = AsyncTopic(self._cluster.driver, request.name)
        events = self._events(topic, missed="Last-Event-ID" in request.headers)
        first = await anext(events)  # An error up to here still gets its status.
        return Response(first, headers={"Content-Type": EVENT_STREAM}, rest=events)

    async def _events(self, topic: AsyncTopic, *, missed: bool) -> AsyncGenerator[bytes, None]:
        if self._streams.locked():
            text = f"{STREAMS_MAX} event streams are open at this node; use another node"
            raise HttpError(429, "Busy", text)
        async with self._streams, self._shared.read(self._cluster.driver, topic.name) as reader:
            yield b": subscribed\n%b\n" % EVENT_ID
            while True:
                try:
                    message = await reader.get(HEARTBEAT_S)
                except CoterieError as error:
                    yield error_event(to_http_error(error).body)
                    return
                if message is None:
                    yield b":\n\n"
                    continue
                if missed:
                    message, missed = TopicMessage(message.body, missed=True), False
                await self._pacer.wait(EVENT_STREAM)  # One message may wake every stream.
                for number, part in enumerate(_event(message)):
                    if number:
                        await self._pacer.wait(EVENT_STREAM)
                    yield part


def _event(message: TopicMessage) -> Iterator[bytes]:
    body = message.body
    is_text = _is_text(body)
    decode = codecs.getincrementaldecoder("utf-8")().decode
    missed = b"true" if message.missed else b"false"
    head = b'data: {"missed":%b,"%b":"' % (missed, b"body" if is_text else b"body_base64")
    for start in range(0, max(len(body), 1), PART_BYTES):
        part = body[start : start + PART_BYTES]
        part = msgspec.json.encode(decode(part))[1:-1] if is_text else base64.b64encode(part)
        tail = b'"}\n\n' if start + PART_BYTES >= len(body) else b""
        yield head + part + tail
        head = b""


def _is_text(body: bytes) -> bool:
    try:
        body.decode()
    except UnicodeDecodeError:
        return False
    return True
