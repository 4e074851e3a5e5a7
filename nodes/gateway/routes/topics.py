"""The /topic routes: publishing, and subscribing with server-sent events."""

from __future__ import annotations

import asyncio
from collections.abc import AsyncGenerator, Iterator

import msgspec

from ....clients.errors import CoterieError
from ....clients.topics import AsyncTopic, TopicMessage
from ..cluster import Cluster
from ..http.errors import HttpError, to_http_error
from ..http.event_source import EVENT_ID, EVENT_STREAM, HEARTBEAT, data_event, error_event
from ..http.idempotency import IdempotencyCache
from ..http.openapi import name_parameter
from ..http.pacing import Pacer
from ..http.routing import Request, Response, route
from ..shared_topics import SharedTopics, StreamBuffers

HEARTBEAT_S = 15.0
"""An idle stream gets a comment this often, so that proxies keep it open."""

STREAMS_MAX = 512
"""Leaves a node's other requests a third of their limit."""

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
        require_stream(self._streams)
        async with self._streams, self._shared.read(self._cluster.driver, topic.name) as reader:
            yield b": subscribed\n%b\n" % EVENT_ID
            while True:
                try:
                    message = await reader.get(HEARTBEAT_S)
                except CoterieError as error:
                    yield error_event(to_http_error(error).body)
                    return
                if message is None:
                    yield HEARTBEAT
                    continue
                if missed:
                    message, missed = TopicMessage(message.body, missed=True), False
                await self._pacer.wait(EVENT_STREAM)  # One message may wake every stream.
                for number, part in enumerate(_event(message)):
                    if number:
                        await self._pacer.wait(EVENT_STREAM)
                    yield part


def require_stream(streams: asyncio.Semaphore) -> None:
    """Raise `HttpError` unless the node has room for another event stream."""
    if streams.locked():
        text = f"{STREAMS_MAX} event streams are open at this node; use another node"
        raise HttpError(429, "Busy", text)


def _event(message: TopicMessage) -> Iterator[bytes]:
    missed = b'"missed":true' if message.missed else b'"missed":false'
    return data_event(missed, b"body", message.body)
