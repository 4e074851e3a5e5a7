"""A DEALER connection without libzmq: ZMTP 3.0 (ZeroMQ RFC 23) with the NULL mechanism."""

from __future__ import annotations

import asyncio
from collections.abc import Callable, Sequence

_GREETING = b"\xff" + bytes(8) + b"\x7f\x03\x00" + b"NULL".ljust(52, b"\0")
_MORE, _LONG, _COMMAND = 1, 2, 4


def _encode(body: bytes, flags: int) -> bytes:
    if len(body) < 256:
        return bytes((flags, len(body))) + body
    return bytes((flags | _LONG,)) + len(body).to_bytes(8) + body


def _property(name: bytes, value: bytes) -> bytes:
    return bytes((len(name),)) + name + len(value).to_bytes(4) + value


class Dealer(asyncio.Protocol):
    """Passes each part that arrives to `on_part`. Sends after the close are dropped."""

    _transport: asyncio.Transport

    def __init__(self, routing_id: bytes, on_part: Callable[[bytes], None]) -> None:
        self._routing_id = routing_id
        self._on_part = on_part
        self._input = b""
        self._is_greeted = False
        self._ready: asyncio.Future[None] = asyncio.get_running_loop().create_future()

    @classmethod
    async def connect(
        cls, endpoint: str, routing_id: bytes, on_part: Callable[[bytes], None]
    ) -> Dealer:
        """Return after the handshake. Raises OSError."""
        host, _, port = endpoint.removeprefix("tcp://").rpartition(":")
        dealer = cls(routing_id, on_part)
        await asyncio.get_running_loop().create_connection(lambda: dealer, host, int(port))
        await dealer._ready
        return dealer

    @property
    def is_closed(self) -> bool:
        return self._transport.is_closing()

    def send(self, parts: Sequence[bytes]) -> None:
        """Send one message."""
        if not self.is_closed:
            message = [_encode(part, _MORE) for part in parts[:-1]]
            self._transport.write(b"".join((*message, _encode(parts[-1], 0))))

    def close(self) -> None:
        self._transport.close()

    def connection_made(self, transport: asyncio.BaseTransport) -> None:
        self._transport = transport  # type: ignore[assignment]
        self._transport.write(_GREETING)

    def connection_lost(self, exc: Exception | None) -> None:
        if not self._ready.done():
            self._ready.set_exception(ConnectionError("a node closed a new connection"))

    def data_received(self, data: bytes) -> None:
        data = self._input + data
        if not self._is_greeted and len(data) >= len(_GREETING):
            self._is_greeted, data = True, data[len(_GREETING) :]
            ready = _property(b"Socket-Type", b"DEALER") + _property(b"Identity", self._routing_id)
            self._transport.write(_encode(b"\x05READY" + ready, _COMMAND))
        while self._is_greeted and len(data) >= 2:
            start = 9 if data[0] & _LONG else 2
            end = start + int.from_bytes(data[1:start])
            if len(data) < end:
                break
            if not data[0] & _COMMAND:
                self._on_part(data[start:end])
            elif not self._ready.done():
                self._ready.set_result(None)
            data = data[end:]
        self._input = data
