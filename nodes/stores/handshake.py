"""Recovers the reply with which Redis refuses a new connection.

In protected mode or at `maxclients`, Redis sends an error unasked and closes the connection.
redis-py loses that reply: its first commands provoke a reset, and it ignores their errors.
"""

from __future__ import annotations

import asyncio
import contextlib
from typing import Any

from redis import exceptions
from redis.asyncio.connection import SSLConnection, UnixDomainSocketConnection

REFUSAL_S = 0.5
"""How long to wait for the reply. A server that accepts the connection sends nothing."""


class ConnectionRefusal(exceptions.ConnectionError):
    """Redis replied with this error and closed the connection, so no command ran."""


async def handshake(connection: Any) -> None:
    """Log in as redis-py does, as its `redis_connect_func`. May raise `ConnectionRefusal`."""
    try:
        await connection.on_connect()
    except (exceptions.AuthenticationError, exceptions.BusyLoadingError):
        raise  # These connection errors have the reply.
    except exceptions.ConnectionError as error:
        reply = await _unsolicited_reply(connection)
        if reply.startswith(b"-"):
            raise ConnectionRefusal(reply[1:].decode(errors="replace").strip()) from error
        hint = "Redis closes a new connection in protected mode, and at maxclients"
        raise exceptions.ConnectionError(f"{str(error).rstrip('.')}. {hint}") from error


async def _unsolicited_reply(connection: Any) -> bytes:
    """Connect again and only read. That would need the client's certificates with TLS."""
    if isinstance(connection, SSLConnection):
        return b""
    await connection.disconnect(nowait=True)  # or else it might take the last free place
    try:
        async with asyncio.timeout(REFUSAL_S):
            if isinstance(connection, UnixDomainSocketConnection):
                reader, writer = await asyncio.open_unix_connection(connection.path)
            else:
                reader, writer = await asyncio.open_connection(connection.host, connection.port)
            with contextlib.closing(writer):
                return await reader.readline()
    except (OSError, ValueError):  # The second is for too long a line.
        return b""
