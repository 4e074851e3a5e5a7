"""Lets a fast worker take a prefetched message without a turn of the core.

The leader must hear of a start before the handler runs, which may kill the process or hold the GIL.
So the worker sends `Started` on a socket of its own. The core learns of it a little later.
"""

from __future__ import annotations

import contextlib
import threading

import msgspec
import zmq

from ...bus.one_way import OneWaySocket
from ...bus.routes import Way
from ..core.queues.plugin import QueueClientPlugin
from ..core.queues.records import PLUGIN, Lease, Stream, Subscription
from ..core.queues.starts import Start
from ..runtime import forks
from ..runtime.channel import Channel
from ..runtime.driver import Driver
from ..runtime.state import ClientState
from ..runtime.threads import uses_gevent

RECONNECT_S = 3.0
"""A failed send replaces all sockets, and so drops those of former leaders, at most this often."""


class StartReport(msgspec.Struct, gc=False):
    """A `Part` that tells the core of a message that a thread has taken."""

    stream: Stream
    lease: Lease

    def join(self, driver: Driver) -> None:
        if (queues := driver.plugins.get(PLUGIN)) is not None:
            queues.on_started(self.stream, self.lease)

    def set_result(self, result: object) -> None:
        """The client has closed. The leader has the start from the thread's own frame."""


class DirectStarts(ClientState):
    """One client's sockets for this. Only for tasks, and threads that no signal interrupts."""

    def __init__(self, driver: Driver) -> None:
        self._driver = driver
        self._mutex = threading.Lock()
        self._sockets: dict[Way, OneWaySocket] = {}
        self._reconnect_at = 0.0

    def after_fork(self) -> None:
        if self._sockets:
            forks.inherited.append(self._sockets)
        self._mutex = threading.Lock()
        self._sockets = {}

    def take(self, channel: Channel, subscription: Subscription) -> Lease | None:
        """Return the next message, or None if the caller must ask the core for it."""
        if uses_gevent():  # a greenlet that never waits would starve the others
            return None
        with self._mutex:
            queues: QueueClientPlugin | None = self._driver.plugins.get(PLUGIN)
            if channel.closed or queues is None:
                return None
            start = queues.prepare_start(subscription, self._driver.now())
            if start is None or not self._send(start):
                return None
            if channel.closed or not start.claim():
                return None
            channel.join_later(StartReport(start.stream, start.lease))
            return start.lease

    def _send(self, start: Start) -> bool:
        way = self._driver.way_to(start.endpoint)
        socket = self._sockets.get(way)
        if socket is not None and socket.send(start.frame):
            return True
        if (now := self._driver.now()) >= self._reconnect_at:
            self._reconnect_at = now + RECONNECT_S
            self._close_sockets()
            self._connect(way)
        elif socket is None:
            self._connect(way)
        return False

    def _connect(self, way: Way) -> None:
        driver = self._driver
        if (context := driver.context) is not None:
            with contextlib.suppress(zmq.ZMQError):  # out of descriptors, or an unknown host
                self._sockets[way] = OneWaySocket(context, way, driver.secure)

    def _close_sockets(self) -> None:
        while self._sockets:
            self._sockets.popitem()[1].close()

    def on_closed(self) -> None:
        with self._mutex:
            self._close_sockets()
