"""Subscriptions to a plugin's notifications. They need no feed, since the plugin sends them."""

from __future__ import annotations

from collections.abc import Sequence
from functools import partial

import msgspec

from ....protocols.plugin import Notification
from ..plugin import ClientPort
from .records import Subscriber


class Listener(Subscriber):
    """Its `topic` is the name of a plugin, and its bodies are encoded notifications."""


class Listeners:
    def __init__(self, core: ClientPort) -> None:
        self._core = core
        self.active: dict[Subscriber, None] = {}

    def subscribe(self, listener: Listener) -> None:
        listener.client = self._core.client
        self.active[listener] = None
        self._core.listeners[listener.topic] = partial(self._add, listener.topic)

    def unsubscribe(self, listener: Subscriber, cause: object) -> None:
        self.active.pop(listener, None)
        listener.ended = cause
        listener.wake(self._core)

    def _add(self, plugin: str, notifications: Sequence[Notification]) -> None:
        for listener in self.active:
            if listener.topic == plugin:
                for notification in notifications:
                    listener.add(msgspec.msgpack.encode(notification), 0)
                listener.wake(self._core)
