"""Streams a key's value and its changes as server-sent events."""

from __future__ import annotations

import asyncio
from collections.abc import AsyncGenerator
from contextlib import aclosing

from ....clients.cache.cache import AsyncCache
from ....clients.errors import CoterieError
from ....protocols.mesi.messages import Entry
from ..cluster import Cluster
from ..http.errors import HttpError, to_http_error
from ..http.event_source import EVENT_ID, EVENT_STREAM, HEARTBEAT, data_event, error_event
from ..http.openapi import query
from ..http.pacing import Pacer
from ..http.routing import Request, Response, route
from ..shared_topics import StreamBuffers
from .queries import NAME, name_in_query
from .topics import HEARTBEAT_S, require_stream

KEY = query("key", "the key", required=True, minLength=1, maxLength=255)


class CacheWatchRoutes:
    """It shares `streams` and `buffers` with the topics' event streams."""

    def __init__(
        self, cluster: Cluster, streams: asyncio.Semaphore, pacer: Pacer, buffers: StreamBuffers
    ) -> None:
        self._cluster = cluster
        self._streams = streams
        self._pacer = pacer
        self._buffers = buffers

    @route("GET /api/cache/watch", EVENT_STREAM, NAME, KEY)
    async def watch(self, request: Request) -> Response:
        """Stream a key's current value, and then its newest one after each change. Each event's
        data is JSON, with `version` and either `value` or, if that is not UTF-8, `value_base64`.
        For an absent key, `version` is 0 and `value` is null."""
        if "key" not in request.query:
            raise HttpError(400, "BadRequest", "the query parameter `key` is missing")
        events = self._events(self._cluster.cache(name_in_query(request)), request.query["key"])
        first = await anext(events)  # An error up to here still gets its status.
        return Response(first, headers={"Content-Type": EVENT_STREAM}, rest=events)

    async def _events(self, cache: AsyncCache, key: str) -> AsyncGenerator[bytes, None]:
        require_stream(self._streams)
        async with self._streams:
            await cache.get(key)  # fails in an outage, where the watch would wait
            entries = cache._watch_entries(key)
            yield b": watching\n%b\n" % EVENT_ID
            while True:
                try:
                    async with asyncio.timeout(HEARTBEAT_S):
                        event = self._event(await anext(entries))
                    async with aclosing(event):
                        async for part in event:
                            yield part
                except CoterieError as error:
                    yield error_event(to_http_error(error).body)
                    return
                except TimeoutError:
                    yield HEARTBEAT

    async def _event(self, entry: Entry) -> AsyncGenerator[bytes, None]:
        value = entry.value if entry.version else None
        with self._buffers.hold(entry.value):
            for part in data_event(b'"version":%d' % entry.version, b"value", value):
                await self._pacer.wait(EVENT_STREAM)  # One change may wake every stream.
                yield part
