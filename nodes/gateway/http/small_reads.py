"""Reads from a connection in small pieces, until its request has room for its body.

uvloop reads up to 256,000 bytes at once for a plain `asyncio.Protocol`, such as aiohttp's. Hundreds
of uploads that wait for room would each hold that much. Only a `BufferedProtocol` chooses the size,
and aiohttp's class cannot be one, so this one passes the events on to it.
"""

from __future__ import annotations

import asyncio

from .connections import Connection

SMALL_READ_BYTES = 16 << 10

_LARGE = memoryview(bytearray(256 << 10))
_SMALL = _LARGE[:SMALL_READ_BYTES]
"""All connections share the buffer, because each read is copied before the next begins."""


class SmallReads(asyncio.BufferedProtocol):
    """The protocol of one connection's transport."""

    __slots__ = ("connection",)

    def __init__(self, connection: Connection) -> None:
        self.connection = connection

    def get_buffer(self, sizehint: int) -> memoryview:
        return _LARGE if self.connection.has_memory else _SMALL

    def buffer_updated(self, nbytes: int) -> None:
        self.connection.data_received(_LARGE[:nbytes].tobytes())

    def connection_made(self, transport: asyncio.BaseTransport) -> None:
        self.connection.connection_made(transport)

    def connection_lost(self, exc: Exception | None) -> None:
        self.connection.connection_lost(exc)

    def eof_received(self) -> None:
        self.connection.eof_received()

    def pause_writing(self) -> None:
        self.connection.pause_writing()

    def resume_writing(self) -> None:
        self.connection.resume_writing()
