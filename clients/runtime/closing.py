"""Closes a client that its program has not closed: one that it dropped, or left open at exit."""

from __future__ import annotations

import asyncio
import contextlib
from collections.abc import Callable
from typing import Any, Protocol

import zmq

from ...bus.bundle import unbundle
from ...bus.direct_sockets import dial
from ...bus.frame import PEER_FRAME_BYTES
from ...bus.routes import Way
from ...bus.timers import call_later, monotonic
from ...bus.zeromq.options import RawSocket, new_socket
from ..core.core import Core
from ..settings import Settings
from .clock import now
from .state import ClientStates
from .threads import OsThread

CLOSE_S = 2.0
"""How long `close` waits for the cluster to confirm that the session ended."""

EXIT_S = 0.7
"""The same limit at interpreter exit."""

DROPPED_S = 1.0
"""How often a dropped client checks whether it still holds anything."""


class Closable(Protocol):
    """The part of `Driver` used here."""

    settings: Settings
    states: ClientStates
    now: Callable[[], float]
    core: Core | None
    context: zmq.Context[Any] | None
    loop: asyncio.AbstractEventLoop | None
    secure: Callable[[RawSocket, str], None]

    def way_to(self, endpoint: str) -> Way: ...
    def abandon_loop(self) -> bool: ...
    def teardown(self) -> None: ...


class Closer:
    """A sync client replaces the three callables, because its loop has a thread."""

    def __init__(self, driver: Closable) -> None:
        self._driver = driver
        self.at_exit: Callable[[], None] = self.close_without_loop
        self.close_dropped: Callable[[], None] = self._close_in_background
        self.disconnect: Callable[[], None] = lambda: self.at_exit()
        """Ends the session. The client can be used again after `forks.reset`."""
        self.dropped = False

    def after_fork(self) -> None:
        self.dropped = False

    def grace(self, grace_s: float) -> float:
        """Extend the time for closing if writes are unsent, so that it covers a change of home."""
        driver = self._driver
        return max(grace_s, driver.settings.timeout) if driver.states.have_writes() else grace_s

    # --- a dropped client ---

    def drop(self) -> None:
        """Close as soon as nothing is held, because the program has let go. Thread-safe."""
        self.dropped = True
        if (loop := self._driver.loop) is not None:
            try:
                loop.call_soon_threadsafe(self._close_when_idle)
            except RuntimeError:
                self.close_if_dropped()

    def close_if_dropped(self) -> None:
        """Finish a `drop` whose loop has closed. Thread-safe."""
        loop = self._driver.loop
        if self.dropped and loop and loop.is_closed() and not self.holds_anything():
            self.close_dropped()

    def _close_when_idle(self) -> None:
        loop = self._driver.loop
        if loop is not None and self.holds_anything():
            call_later(loop, DROPPED_S, self._close_when_idle)
        else:
            self.close_dropped()

    def holds_anything(self) -> bool:
        core = self._driver.core
        session = core.session if core is not None else None
        if session is None or session.is_lost(self._driver.now()):
            return False
        return session.has_grants() or self._driver.states.need_session(session)

    def _close_in_background(self) -> None:
        """Close on a thread: a client is often dropped just before its loop ends."""
        if not self._driver.abandon_loop():
            return

        def close() -> None:
            try:
                self.close_without_loop()
            finally:
                self._driver.teardown()

        with contextlib.suppress(RuntimeError):  # no new threads during shutdown
            thread = OsThread("coterie-close", close)
            self.at_exit = lambda: thread.join(self.grace(CLOSE_S))

    # --- without an event loop ---

    def close_without_loop(self) -> None:
        """End the session when no event loop is left, as at interpreter exit."""
        core = self._driver.core
        context = self._driver.context
        if core is None or context is None:
            return
        grace_s = self.grace(EXIT_S)
        core.close(now(), grace_s)
        sockets: dict[str, zmq.Socket[Any]] = {}
        try:
            end = monotonic() + grace_s
            while not core.closed and monotonic() < end:
                self._exchange(context, core, sockets)
            core.on_deadline(now())
            self._driver.states.on_closed()
        finally:
            for raw in sockets.values():
                raw.close(0)

    def _exchange(
        self, context: zmq.Context[Any], core: Core, sockets: dict[str, zmq.Socket[Any]]
    ) -> None:
        """Send pending frames and poll briefly for responses."""
        core.on_deadline(now())
        for endpoint, frame in core.flush(now()):
            if endpoint not in sockets:
                way = self._driver.way_to(endpoint)
                raw = new_socket(context, zmq.DEALER, way[0], max_bytes=PEER_FRAME_BYTES)
                try:
                    dial(raw, way, self._driver.secure, b"closing")
                except zmq.ZMQError:  # an unknown host
                    raw.close(0)
                    continue
                sockets[endpoint] = raw
            with contextlib.suppress(zmq.Again):
                sockets[endpoint].send(frame, zmq.NOBLOCK)
        endpoints = {raw: endpoint for endpoint, raw in sockets.items()}
        for raw in zmq.select(list(endpoints), [], [], 0.05)[0]:
            for frame in unbundle(raw.recv()):
                core.receive(endpoints[raw], frame, now())
