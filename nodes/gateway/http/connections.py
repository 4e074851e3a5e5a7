"""Limits the gateway's connections. Idle ones are evicted first and cannot starve active ones."""

from __future__ import annotations

import asyncio
from collections import OrderedDict
from collections.abc import Awaitable, Callable
from typing import Any, NamedTuple

import msgspec
from aiohttp import web

from ....protocols.allowances import Allowance
from .event_source import EVENT_STREAM, error_event, is_event_source

CONNECTIONS_MAX = 1_024
IDLE_S = 75.0
"""How long a connection waits for a complete request."""

LINGER_S = 2.0
"""How long an unwanted body is drained before the connection closes."""

STALLED_S = 1.0
"""A caller that has read nothing for this long is reset if another response needs its room."""

READ_AHEAD_BYTES = 4 << 10
"""aiohttp stops reading a body when twice this much waits for its handler."""

TLS_CONNECTION_BYTES = 384 << 10
"""The buffers that uvloop and OpenSSL keep for a connection that has carried a large body."""

TLS_CONNECTIONS_MIN = 128

PART_BYTES = 256 << 10
"""A TLS transport takes one write of any size without reporting a backlog, so we write in parts."""

LINE_BYTES_MAX = 4_096
FIELD_BYTES_MAX = 8_190
FIELDS_MAX = 64

REFUSAL_WAIT_S = 0.1
"""How long a refused connection may take to send its request, on which the response depends."""

_REFUSAL = (
    "HTTP/1.1 %s\r\nServer: coterie\r\nRetry-After: 1\r\nCache-Control: no-store\r\n"
    "Content-Type: %s\r\nConnection: close\r\nContent-Length: %d\r\n\r\n"
)

Handler = Callable[[web.BaseRequest], Awaitable[web.StreamResponse]]
Failed = Callable[[int, str], web.StreamResponse]


class Connection(web.RequestHandler):
    """A connection that reports HTTP parse errors in the gateway's JSON error format."""

    __slots__ = (
        "_failed", "_listener", "_refusal_cause", "_sending_bytes", "_writable", "has_memory",
    )  # fmt: skip

    def __init__(self, listener: Listener, failed: Failed, **settings: Any) -> None:
        super().__init__(listener, **settings)
        self.has_memory = False
        """Whether a body is being read for which the node has reserved memory."""
        self._failed = failed
        self._listener = listener
        self._refusal_cause = ""
        self._sending_bytes = 0
        self._writable = asyncio.Event()
        self._writable.set()

    @property
    def unsent_bytes(self) -> int:
        buffered = self.transport.get_write_buffer_size() if self.transport else 0
        return self._sending_bytes + buffered

    async def send(self, data: bytes) -> None:
        """Write as fast as the client reads. A disconnect cancels a caller that waits."""
        self._sending_bytes = len(data)
        for start in range(0, len(data), PART_BYTES):
            if self.transport is None or self.transport.is_closing():
                raise ConnectionResetError("the client has disconnected")
            self.transport.write(data[start : start + PART_BYTES])
            await self._writable.wait()
        self._sending_bytes = 0

    def refuse(self, cause: str) -> None:
        self._refusal_cause = cause
        asyncio.get_running_loop().call_later(REFUSAL_WAIT_S, self.data_received, b"")

    def data_received(self, data: bytes) -> None:
        if not self._refusal_cause:
            super().data_received(data)
        elif self.transport is not None and not self.transport.is_closing():
            response = self._listener.refusal(self._refusal_cause, data)
            self.transport.write(response if data else b"")
            self.transport.close()

    def pause_writing(self) -> None:
        super().pause_writing()
        self._writable.clear()
        self._listener.on_write_paused(self)

    def resume_writing(self) -> None:
        self._listener.on_write_resumed(self)
        self._writable.set()
        super().resume_writing()

    def handle_error(
        self,
        request: web.BaseRequest,
        status: int = 500,
        exc: BaseException | None = None,
        message: str | None = None,
    ) -> web.StreamResponse:
        response = self._failed(status, (message or "").partition("\n")[0])
        response.force_close()
        return response


class _Paused(NamedTuple):
    """A connection whose caller has read nothing since `since`, on the loop's clock."""

    connection: Connection
    transport: asyncio.Transport
    since: float


class Listener(web.Server):
    """Accepts connections up to a limit."""

    def __init__(
        self,
        handler: Handler,
        failed: Failed,
        loop: asyncio.AbstractEventLoop,
        limit: int,
        unsent: Allowance,
    ) -> None:
        super().__init__(self._handle, handler_cancellation=True, loop=loop)
        self._handler = handler
        self._failed = failed
        self._running_loop = loop
        self._limit = limit
        self._allowance = unsent
        """Beyond its limit, the connections that have waited longest are reset."""
        self._all: set[web.RequestHandler] = set()
        self._idle: OrderedDict[web.RequestHandler, None] = OrderedDict()
        self._unsent: dict[web.RequestHandler, _Paused] = {}
        self.evicted = self.refused = 0
        unsent.count(self._unsent_bytes)

    def __call__(self) -> Connection:
        return Connection(
            self,
            self._failed,
            loop=self._running_loop,
            access_log=None,
            keepalive_timeout=IDLE_S,
            lingering_time=LINGER_S,
            max_line_size=LINE_BYTES_MAX,
            max_field_size=FIELD_BYTES_MAX,
            max_headers=FIELDS_MAX,
            auto_decompress=False,
            read_bufsize=READ_AHEAD_BYTES,
        )

    @property
    def count(self) -> int:
        """The number of open connections."""
        return len(self._all)

    def connection_made(self, handler: web.RequestHandler, transport: asyncio.Transport) -> None:
        super().connection_made(handler, transport)
        if len(self._all) >= self._limit and not self.evict():
            assert isinstance(handler, Connection)
            handler.refuse(f"its limit of {self._limit} connections")
            return
        self._all.add(handler)
        self._idle[handler] = None

    def connection_lost(
        self, handler: web.RequestHandler, exc: BaseException | None = None
    ) -> None:
        super().connection_lost(handler, exc)
        self._forget(handler)

    def refusal(self, cause: str, request: bytes) -> bytes:
        """Count a refused connection, and return the response for it."""
        self.refused += 1
        error = {"error": "Busy", "message": f"the node has {cause}; retry later"}
        if is_event_source(request.decode("latin-1")):
            status, kind, body = "200 OK", EVENT_STREAM, error_event(error)
        else:
            status, kind = "503 Service Unavailable", "application/json"
            body = msgspec.json.encode(error) + b"\n"
        return (_REFUSAL % (status, kind, len(body))).encode() + body

    def evict(self) -> bool:
        """Close the connection that has been idle longest."""
        longest = next(iter(self._idle), None)
        if longest is None:
            return False
        self._forget(longest)
        self.evicted += 1
        if longest.transport is not None and longest.transport.get_write_buffer_size():
            longest.transport.abort()  # Closing would wait for the client to read.
        longest.force_close()
        return True

    def on_write_paused(self, handler: Connection) -> None:
        if handler.transport is not None:
            self._unsent[handler] = _Paused(handler, handler.transport, self._running_loop.time())
        total = self._unsent_bytes()
        while total > self._allowance.limit and len(self._unsent) > 1:
            total -= self._reset_longest()

    def admits_response(self, size: int) -> bool:
        """Whether a response of this size could wait for its caller. Stalled callers give way."""
        total = self._unsent_bytes()
        stalled_since = self._running_loop.time() - STALLED_S
        while self._unsent and total + size > self._allowance.limit:
            if next(iter(self._unsent.values())).since > stalled_since:
                return False
            total -= self._reset_longest()
        return True

    def _unsent_bytes(self) -> int:
        return sum(paused.connection.unsent_bytes for paused in self._unsent.values())

    def _reset_longest(self) -> int:
        """Reset the connection that has waited longest, and return the bytes that this frees."""
        longest = next(iter(self._unsent.values()))
        freed = longest.connection.unsent_bytes
        self._forget(longest.connection)
        self.evicted += 1
        longest.transport.abort()
        return freed

    def on_write_resumed(self, handler: web.RequestHandler) -> None:
        self._unsent.pop(handler, None)

    def _forget(self, handler: web.RequestHandler) -> None:
        self._all.discard(handler)
        self._unsent.pop(handler, None)
        self._idle.pop(handler, None)

    async def _handle(self, request: web.BaseRequest) -> web.StreamResponse:
        connection = request.protocol
        self._idle.pop(connection, None)
        try:
            return await self._handler(request)
        finally:
            if connection in self._all:
                self._idle[connection] = None
