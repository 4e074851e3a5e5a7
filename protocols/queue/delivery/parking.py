"""The consumers that wait without keepalives, and are woken when there are messages.

A parked consumer may have died seconds ago, so it gets no lease until it has responded. A wake-up
holds the queue's messages for the consumers that it woke, or else the first to respond would take
them all. This is soft state of one leader.
"""

from __future__ import annotations

from collections import OrderedDict
from collections.abc import Callable

import msgspec

from ...plugin import ClientId
from ..messages import PARKED_TTL_S
from .consumers import Key

WAKE_S = 0.05
"""How long messages are held for woken consumers."""

CROWD, TTL_MAX_S = 250, 4 * PARKED_TTL_S
"""If a queue has more parked consumers than this, their TTL grows in proportion. A renewal shows a
consumer that it has lost contact, which is not urgent while so many others take the messages."""


class Wakeup(msgspec.Struct):
    """The woken consumers of a queue that have not responded, and how long to wait for them."""

    until_s: float
    pending: dict[Key, None] = {}


class ParkedConsumers:
    """The parked consumers of one partition."""

    def __init__(self, is_connected: Callable[[ClientId], bool]) -> None:
        self._is_connected = is_connected
        self.queues: dict[str, dict[Key, None]] = {}
        """By queue, in the order in which they are woken."""
        self.wakeups: dict[str, Wakeup] = {}
        """By queue, ordered by `until_s`."""
        self._until: OrderedDict[Key, float] = OrderedDict()
        """Ordered by renewal. A consumer is not forgotten before those ahead of it."""

    def __len__(self) -> int:
        return len(self._until)

    def __contains__(self, key: Key) -> bool:
        return key in self._until

    def count(self, queue: str) -> int:
        wakeup = self.wakeups.get(queue)
        return len(self.queues.get(queue, ())) + (len(wakeup.pending) if wakeup else 0)

    def keys(self, queue: str) -> list[Key]:
        wakeup = self.wakeups.get(queue)
        return [*self.queues.get(queue, ()), *(wakeup.pending if wakeup else ())]

    def ttl_s(self, queue: str) -> int:
        return min(max(PARKED_TTL_S * self.count(queue) // CROWD, PARKED_TTL_S), TTL_MAX_S)

    def park(self, key: Key, until_s: float) -> None:
        """Add a consumer, or renew it in its place."""
        self._on_response(key)
        self.queues.setdefault(key[0], {})[key] = None
        self._until[key] = until_s
        self._until.move_to_end(key)

    def remove(self, key: Key) -> None:
        self._on_response(key)
        if self._until.pop(key, None) is not None:
            del self.queues[key[0]][key]
            if not self.queues[key[0]]:
                del self.queues[key[0]]

    def _on_response(self, key: Key) -> None:
        if wakeup := self.wakeups.get(key[0]):
            wakeup.pending.pop(key, None)

    def wake(self, queue: str, count: int, now: float) -> list[Key]:
        """Remove and return the `count` connected consumers that have been parked longest."""
        keys: list[Key] = []
        while len(keys) < count and queue in self.queues:
            key = next(iter(self.queues[queue]))
            self.remove(key)
            if self._is_connected(key[1]):
                keys.append(key)
                self.wakeups.setdefault(queue, Wakeup(now + WAKE_S)).pending[key] = None
        return keys

    def deadline(self) -> float:
        """When a consumer expires or a wake-up ends."""
        expiry_s = next(iter(self._until.values()), float("inf"))
        first = next(iter(self.wakeups.values()), None)
        return expiry_s if first is None else min(expiry_s, first.until_s)

    def expire(self, now: float) -> list[str]:
        """Forget silent consumers. Return the queues whose wake-up has run out of time."""
        while self._until and next(iter(self._until.values())) <= now:
            self.remove(next(iter(self._until)))
        return [queue for queue, wakeup in self.wakeups.items() if wakeup.until_s <= now]
