"""Writes a response whose whole body is known.

`web.Response` completes, checks and serializes its headers anew each time, which costs as much as a
lock's handler. Most of our responses differ only in their length, so they share the rest.

A `Reply` is also a complete `web.Response`. An aiohttp that sent it without our `prepare` would
send the same, more slowly.
"""

from __future__ import annotations

import asyncio
import re
import time
from collections.abc import Callable, Mapping
from email.utils import formatdate
from functools import lru_cache
from http import HTTPStatus

from aiohttp import HttpVersion, HttpVersion11, web

from .connections import Connection

DELIVERY_S = 10.0
"""Timeout for writing a response that has a `confirm` callback."""

SMALL_BYTES = 32 << 10
"""An empty write buffer takes such a response without a wait."""

HEADERS = {
    "Content-Type": "application/json",
    "Server": "coterie",
    "Cache-Control": "no-store",
    "X-Content-Type-Options": "nosniff",
}

_WITHOUT_BODY = (204, 304)
_CONTROL = re.compile(r"[\x00-\x08\x0a-\x1f\x7f]")


class Reply(web.Response):
    """`prepare` writes all of it, and tells `confirm` whether that succeeded. aiohttp calls
    `prepare` as soon as the handler returns."""

    def __init__(
        self,
        body: bytes,
        status: int,
        headers: Mapping[str, str],
        confirm: Callable[[bool], None] | None = None,
    ) -> None:
        fields = {**HEADERS, **headers} if headers else HEADERS
        super().__init__(body=body, status=status, headers=fields)
        self._content = body
        self._fields = _serialize(fields) if headers else _COMMON_FIELDS
        self._confirm = confirm
        self._stays_open = True
        self._is_ours = False
        """Whether our `prepare` has run."""

    @property
    def keep_alive(self) -> bool | None:
        return self._stays_open if self._is_ours else super().keep_alive

    def force_close(self) -> None:
        super().force_close()
        self._stays_open = False

    async def prepare(self, request: web.BaseRequest) -> None:
        self._is_ours = True
        self.body = None
        transport, written = request.transport, False
        self._stays_open = self._stays_open and request.keep_alive
        try:
            if transport is None or transport.is_closing():
                raise ConnectionResetError("the client has disconnected")
            data = self._encode(request)
            if len(data) <= SMALL_BYTES and not transport.get_write_buffer_size():
                transport.write(data)
            else:
                connection = request.protocol
                assert isinstance(connection, Connection)
                try:
                    async with asyncio.timeout(DELIVERY_S if self._confirm else None):
                        await connection.send(data)
                except TimeoutError:
                    transport.abort()
                    raise ConnectionResetError("the client does not read") from None
            written = not transport.is_closing()
        finally:
            self._report(written)

    async def write_eof(self, data: bytes = b"") -> None:
        """Does nothing after our `prepare`."""
        if self._is_ours:
            return
        written = False
        try:
            await super().write_eof(data)
            written = True
        finally:
            self._report(written)

    def _report(self, written: bool) -> None:
        confirm = self._confirm
        self._confirm = None  # An idle connection keeps its last response.
        if confirm is not None:
            confirm(written)

    def _encode(self, request: web.BaseRequest) -> bytes:
        status, body, self._content = self.status, self._content, b""
        start = _first_lines(request.version, status, self._stays_open, int(time.time()))
        if status in _WITHOUT_BODY:
            return b"%b%b\r\n" % (start, self._fields)
        sent = b"" if request.method == "HEAD" else body
        return b"%b%bContent-Length: %d\r\n\r\n%b" % (start, self._fields, len(body), sent)


@lru_cache(maxsize=32)
def _first_lines(version: HttpVersion, status: int, keep_alive: bool, time_s: int) -> bytes:
    fields = {"Date": formatdate(time_s, usegmt=True)}
    if keep_alive != (version >= HttpVersion11):  # unlike the version's default
        fields["Connection"] = "keep-alive" if keep_alive else "close"
    line = f"HTTP/{version.major}.{version.minor} {status} {HTTPStatus(status).phrase}\r\n"
    return line.encode() + _serialize(fields)


def _serialize(fields: Mapping[str, str]) -> bytes:
    lines = [f"{name}: {value}" for name, value in fields.items()]
    if _CONTROL.search("".join(lines)):
        raise ValueError("a response header has a control character")
    return "\r\n".join(lines).encode() + b"\r\n"


_COMMON_FIELDS = _serialize(HEADERS)
