"""The HTTP client of the benchmarks. It is minimal, so that the node is the bottleneck."""

from __future__ import annotations

import asyncio
import socket
from urllib.parse import urlsplit

import msgspec


class Connection(asyncio.Protocol):
    """One keep-alive connection with one request at a time."""

    def __init__(self) -> None:
        self._transport: asyncio.Transport | None = None
        self._received = b""
        self._response: asyncio.Future[bytes] | None = None

    def connection_made(self, transport: asyncio.BaseTransport) -> None:
        assert isinstance(transport, asyncio.Transport)
        transport.get_extra_info("socket").setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
        self._transport = transport

    def connection_lost(self, error: Exception | None) -> None:
        if self._response is not None and not self._response.done():
            self._response.set_exception(error or ConnectionResetError("the node hung up"))

    def data_received(self, data: bytes) -> None:
        received = self._received = self._received + data
        end = received.find(b"\r\n\r\n")
        if end < 0 or self._response is None:
            return
        at = received.find(b"Content-Length: ") + 16
        length = int(received[at : received.index(b"\r", at)])
        body = received[end + 4 :]
        if len(body) < length:
            return
        self._received = b""
        response, self._response = self._response, None
        if received.startswith((b"HTTP/1.1 200 ", b"HTTP/1.1 201 ")):
            response.set_result(body)
        else:
            response.set_exception(RuntimeError(f"the node answered {received!r}"))

    async def request(self, request: bytes) -> bytes:
        """Send a request and return the response body. Raises RuntimeError unless it succeeds."""
        assert self._transport is not None
        self._response = asyncio.get_running_loop().create_future()
        self._transport.write(request)
        return await self._response


def request(method: str, path: str, body: object = None) -> bytes:
    content = b"" if body is None else msgspec.json.encode(body)
    kind = "Content-Type: application/json\r\n" if content else ""
    head = f"{method} {path} HTTP/1.1\r\nHost: 127.0.0.1\r\n{kind}Content-Length: {len(content)}"
    return head.encode() + b"\r\n\r\n" + content


async def connect(url: str) -> Connection:
    parts = urlsplit(url)
    loop = asyncio.get_running_loop()
    _, connection = await loop.create_connection(Connection, parts.hostname or "", parts.port or 80)
    return connection
