"""Subscribes to each node's leader changes, which lets a client that only waits stop polling.

Polls find a new leader and make up for lost notifications. With this subscription, a new leader
announces itself, whether the old one crashed or fell silent. Notifications are lost with a
connection, so the client polls once after each reconnect.
"""

from __future__ import annotations

from collections.abc import Callable

import msgspec

from ...protocols.session.messages import WATCH_S, WatchLeaders
from ...protocols.versions import CLUSTER
from .outbox import Outbox
from .policy import LEADER_WATCH, LONG_AGO

RENEW_S = WATCH_S / 3


class _Subscription(msgspec.Struct):
    """The last request to one endpoint. `attempts` counts those without a response."""

    sequence: int = 0
    sent_at: float = LONG_AGO
    due_at: float = LONG_AGO
    attempts: int = 0


class LeaderWatch:
    """Has no timer: whoever relies on it calls `renew` with each keepalive."""

    def __init__(self, outbox: Outbox) -> None:
        self.poll_handlers: list[Callable[[float], None]] = []
        """Called with the time when quiet sessions and consumers must send a keepalive."""
        self._outbox = outbox
        self._subscriptions: dict[str, _Subscription] = {}
        self._active_until = LONG_AGO

    def is_active(self, now: float) -> bool:
        """Whether a node has accepted the subscription, which shows that all of them support it."""
        return now < self._active_until

    def renew(self, now: float) -> None:
        """Send the requests that are due."""
        nodes = self._outbox.nodes
        if not any(versions.get(CLUSTER, 1) >= 3 for _, versions in nodes.supported.values()):
            return
        for endpoint in nodes.endpoints:
            one = self._subscriptions.setdefault(endpoint, _Subscription())
            if now >= one.due_at:
                one.sequence, one.sent_at = self._outbox.new_sequence(), now
                one.due_at = now + LEADER_WATCH.delay(None, one.attempts)
                one.attempts += 1
                self._outbox.query_node(endpoint, "session", [one.sequence], [WatchLeaders()])

    def on_accepted(self, endpoint: str, sequence: int, now: float) -> bool:
        """Record a `Located`. Return False if it responds to something else."""
        one = self._subscriptions.get(endpoint)
        if one is None or one.sequence != sequence:
            return False
        if not self.is_active(now):  # the others may have refused only because of an upgrade
            for other in self._subscriptions.values():
                other.attempts = 0
                other.due_at = min(other.due_at, other.sent_at + LEADER_WATCH.delay_s)
        one.attempts, one.due_at = 0, one.sent_at + RENEW_S
        self._active_until = max(self._active_until, one.sent_at + 2 * RENEW_S)
        return True

    def on_connected(self, endpoint: str, now: float) -> None:
        """The node may have restarted, and cannot reach this connection until it is used."""
        if self._subscriptions.pop(endpoint, None) is not None and self.is_active(now):
            self.renew(now)
            self.poll(now)

    def poll(self, now: float) -> None:
        for handler in self.poll_handlers:
            handler(now)
