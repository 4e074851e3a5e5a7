"""The clients that a node notifies when it becomes a leader, so that they need not poll for that.

Notifications are paced, because each makes its client send requests. Elections that follow each
other closely share one.
"""

from __future__ import annotations

from collections import OrderedDict
from collections.abc import Iterator

from ..plugin import ClientId
from .messages import WATCH_S

WATCHERS_MAX = 100_000

BATCH, PAUSE_S = 64, 0.004
"""Clients notified at once, and the time until the next ones."""


class LeaderWatchers:
    """The subscriptions of one node. They are not replicated."""

    def __init__(self) -> None:
        self._until: OrderedDict[ClientId, float] = OrderedDict()
        """Ordered by expiry."""
        self._unsent: OrderedDict[ClientId, bool] = OrderedDict()
        """The clients to notify, and whether each must poll."""
        self._next_s = 0.0

    def __iter__(self) -> Iterator[ClientId]:
        return iter(self._until)

    def add(self, client: ClientId, now: float) -> bool:
        """Start or renew a subscription. Return False if there are too many."""
        self._expire(now)
        if self._until.pop(client, None) is None and len(self._until) >= WATCHERS_MAX:
            return False
        self._until[client] = now + WATCH_S
        return True

    def notify_all(self, now: float) -> None:
        self._expire(now)
        for client in self._until:
            self._unsent.setdefault(client, False)

    def request_poll(self, client: ClientId) -> None:
        """Make a client poll, ahead of other notifications. One that is not subscribed polls by
        itself, and may not know the message."""
        if client in self._until:
            self._unsent[client] = True
            self._unsent.move_to_end(client, last=False)

    def deadline(self) -> float | None:
        return self._next_s if self._unsent else None

    def take(self, now: float) -> list[tuple[ClientId, bool]]:
        """Return the clients to notify now, and whether each must poll."""
        if not self._unsent or now < self._next_s:
            return []
        self._next_s = now + PAUSE_S
        return [self._unsent.popitem(last=False) for _ in range(min(BATCH, len(self._unsent)))]

    def _expire(self, now: float) -> None:
        while self._until and next(iter(self._until.values())) < now:
            self._until.popitem(last=False)
