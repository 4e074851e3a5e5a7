"""Buffers a plugin's notifications for the application, which reads them as it reads a topic."""

from __future__ import annotations

from collections.abc import Sequence
from functools import partial

import msgspec

from ...protocols.plugin import GroupId, Notification
from ..errors import CLOSED, CoterieError
from .core import Core
from .plugin import NEVER, Call, ClientPlugin, Deadlines, next_keepalive
from .policy import QUIET_S
from .topics.records import Subscriber, SubscribeRequest, UnsubscribeRequest, WaitRequest


class Listener(Subscriber):
    """Its `topic` is the name of a plugin, and its bodies are encoded notifications."""

    plugin = "(notifications)"


class Notifications(ClientPlugin):
    plugin = Listener.plugin

    def __init__(self, core: Core) -> None:
        self._core = core
        self._listeners: dict[Subscriber, None] = {}
        self._deadlines = Deadlines()
        self._renew_at = NEVER

    def submit(self, call: Call, now: float) -> None:
        assert isinstance(call, SubscribeRequest | UnsubscribeRequest | WaitRequest)
        listener = call.subscriber
        if self._core.closing:
            raise CoterieError(CLOSED)
        if isinstance(call, WaitRequest):
            listener.wait(call, self._core, self._deadlines)
            return
        if isinstance(call, SubscribeRequest):
            listener.client = self._core.client
            self._listeners[listener] = None
            self._core.listeners[listener.topic] = partial(self._add, listener.topic)
            self._renew(now)
        else:
            self._end(listener)
        self._core.complete(call, None)

    def cancel(self, call: Call, now: float) -> None:
        if isinstance(call, WaitRequest):
            call.subscriber.waits.pop(call, None)
            self._core.complete(call, None)
        elif isinstance(call, SubscribeRequest):
            self._end(call.subscriber)

    def _add(self, plugin: str, notifications: Sequence[Notification]) -> None:
        for listener in self._listeners:
            if listener.topic == plugin:
                for notification in notifications:
                    listener.add(msgspec.msgpack.encode(notification), 0)
                listener.wake(self._core)

    def _end(self, listener: Subscriber) -> None:
        self._listeners.pop(listener, None)
        listener.ended = CoterieError(CLOSED)
        listener.buffer.clear()
        listener.wake(self._core)

    def _renew(self, now: float) -> None:
        """Any node may become the leader, and it can notify only a client that has contacted it."""
        self._renew_at = NEVER
        if self._listeners:
            self._renew_at = next_keepalive(now, QUIET_S)
            self._core.watch_leaders(now)

    def on_leader(self, group: GroupId, term: int, now: float) -> None:
        self._renew(now)

    def deadline(self) -> float:
        return min(self._renew_at, self._deadlines.earliest())

    def on_deadline(self, now: float) -> None:
        self._renew(now)
        for _, wait in self._deadlines.pop_due(now):
            self.cancel(wait, now)

    def close(self, now: float) -> None:
        for listener in list(self._listeners):
            self._end(listener)
