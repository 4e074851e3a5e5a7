"""Accepts HTTP connections while the node has file descriptors to spare.

`loop.create_server` cannot refuse a connection before its TLS handshake has ended.
"""

from __future__ import annotations

import asyncio
import contextlib
import socket
from collections.abc import Coroutine

from ....bus.zeromq import descriptors
from ....protocols.allowances import Allowance
from .certificate import Certificate
from .connections import (
    CONNECTIONS_MAX,
    REFUSAL_WAIT_S,
    TLS_CONNECTION_BYTES,
    TLS_CONNECTIONS_MIN,
    Listener,
)
from .small_reads import SmallReads

HANDSHAKE_S = 3.0

ACCEPTED = 64
"""Connections accepted per loop iteration, so that a flood does not stall the node."""

REFUSALS_WAITING_MAX = 8
"""Refused connections that may wait for their requests. Each holds a reserved descriptor."""

REQUEST_BYTES = 65_536

PAUSE_S = 0.1
"""The wait after a failed `accept`, which would fail again at once."""


class Acceptor:
    """Passes the connections of `listening` to `listener`, until `close` closes that socket."""

    def __init__(
        self,
        listening: socket.socket,
        listener: Listener,
        tls: Certificate | None,
        allowance: Allowance,
    ) -> None:
        self._allowance = allowance
        """For the connections with TLS beyond `TLS_CONNECTIONS_MIN`."""
        self._loop = asyncio.get_running_loop()
        self._listening, self._listener, self._tls = listening, listener, tls
        self._starting: set[asyncio.Task[None]] = set()
        self._timer: asyncio.TimerHandle | None = None
        self._waiting = 0
        listening.setblocking(False)
        self._resume()

    def _resume(self) -> None:
        self._loop.add_reader(self._listening.fileno(), self._accept)

    def _accept(self) -> None:
        for _ in range(ACCEPTED):
            try:
                connection, _ = self._listening.accept()
            except (BlockingIOError, ConnectionAbortedError):
                return
            except OSError:
                self._loop.remove_reader(self._listening.fileno())
                self._timer = self._loop.call_later(PAUSE_S, self._resume)
                return
            connection.setblocking(False)
            if self._admits(connection.fileno()):
                self._spawn(self._start(connection))
            elif self._tls is None and self._waiting < REFUSALS_WAITING_MAX:
                self._waiting += 1
                self._spawn(self._refuse_after_request(connection))
            else:
                self._refuse(connection)

    def _spawn(self, work: Coroutine[None, None, None]) -> None:
        task = self._loop.create_task(work)
        self._starting.add(task)
        task.add_done_callback(self._starting.discard)

    def _admits(self, descriptor: int) -> bool:
        """Just above the ceiling, a connection may still take the place of an idle one."""
        tls_max = TLS_CONNECTIONS_MIN + self._allowance.limit // TLS_CONNECTION_BYTES
        is_short_of_memory = self._tls is not None and tls_max < CONNECTIONS_MAX
        if is_short_of_memory and self._listener.count + len(self._starting) >= tls_max:
            return self._listener.evict()
        if descriptor < descriptors.ceiling(descriptors.FOR_HTTP):
            return True
        return self._listener.evict() and descriptor < descriptors.ceiling(descriptors.FOR_PEERS)

    async def _refuse_after_request(self, connection: socket.socket) -> None:
        request = b""
        with connection:
            with contextlib.suppress(OSError):  # includes the timeout
                async with asyncio.timeout(REFUSAL_WAIT_S):
                    request = await self._loop.sock_recv(connection, REQUEST_BYTES)
            self._waiting -= 1
            self._refuse(connection, request)

    def _refuse(self, connection: socket.socket, request: bytes = b"") -> None:
        """A client whose request is unknown gets no response, which any client may retry."""
        with connection:
            with contextlib.suppress(OSError):  # closing with unread input would reset it
                request += connection.recv(REQUEST_BYTES)
            response = self._listener.refusal("no file descriptor to spare", request)
            if request and self._tls is None:
                with contextlib.suppress(OSError):
                    connection.send(response)

    async def _start(self, connection: socket.socket) -> None:
        context = self._tls.context() if self._tls else None
        timeout_s = HANDSHAKE_S if self._tls else None
        try:
            await self._loop.connect_accepted_socket(
                lambda: SmallReads(self._listener()),
                connection,
                ssl=context,
                ssl_handshake_timeout=timeout_s,
            )
        except OSError:  # the handshake failed, or the client has left
            connection.close()

    def close(self) -> None:
        if self._timer is not None:
            self._timer.cancel()
        for task in self._starting:
            task.cancel()
        if self._listening.fileno() >= 0:
            self._loop.remove_reader(self._listening.fileno())
            self._listening.close()
