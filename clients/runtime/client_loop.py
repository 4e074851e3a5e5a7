"""The event loop of a sync client, which application threads wake.

asyncio's `call_soon_threadsafe` ignores any `OSError` while it wakes the loop. That includes a
`TimeoutError` from a signal handler, so this loop has a wake-up socket of its own.
"""

from __future__ import annotations

import selectors
import socket
from collections import deque
from collections.abc import Callable
from contextvars import Context, copy_context
from typing import Any

from ...bus.signals import reraise_if_from_signal
from ...bus.timers import RealTimeLoop


class ClientLoop(RealTimeLoop):
    _wake_sockets: tuple[socket.socket, ...] = ()
    """The reading and the writing end. Empty if `__init__` was interrupted."""

    def __init__(self, selector: selectors.BaseSelector) -> None:
        super().__init__(selector)
        self._posted: deque[tuple[Context, Callable[..., object], tuple[Any, ...]]] = deque()
        self._wake_sockets = socket.socketpair()
        for end in self._wake_sockets:
            end.setblocking(False)
        self.add_reader(self._wake_sockets[0].fileno(), self._run_posted)

    def call_soon_threadsafe(  # type: ignore[override]
        self, callback: Callable[..., object], *args: Any, context: Context | None = None
    ) -> None:
        """As in asyncio, but the call cannot be cancelled."""
        if self.is_closed():
            raise RuntimeError("Event loop is closed")
        self._posted.append((copy_context() if context is None else context, callback, args))
        try:
            self._wake_sockets[1].send(b"\0")
        except OSError as error:  # full or closed
            reraise_if_from_signal(error)

    def close(self) -> None:
        super().close()
        for end in self._wake_sockets:
            end.close()

    def _run_posted(self) -> None:
        self._wake_sockets[0].recv(4096)
        for _ in range(len(self._posted)):
            context, callback, args = self._posted.popleft()
            try:
                context.run(callback, *args)
            except Exception as error:
                self.call_exception_handler({"message": f"{callback!r} failed", "exception": error})
