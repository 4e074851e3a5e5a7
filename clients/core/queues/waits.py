"""Waits until a queue has space or is drained.

The leader keeps a wait for only a second and its notification can be lost. The client therefore
polls every keepalive interval, after each notification and after each leader change.
"""

from __future__ import annotations

from collections.abc import Callable
from typing import Any

import msgspec

from ....protocols.plugin import GroupId
from ....protocols.queue.messages import ROOM, ConditionMet, ConditionStatus, WatchCondition
from ..policy import KEEPALIVE_S, LONG_AGO
from ..records import Call
from .records import QueueState, is_denied, is_missing
from .registry import QueueRegistry


class QueueWait(msgspec.Struct, eq=False):
    """A wait for a `condition`, next polled `at` that time. `ticket` is its place in line."""

    queue: QueueState
    condition: int
    size: int
    bytes: int
    callback: Callable[[object], None]
    ticket: int = 0
    at: float = LONG_AGO
    polling: bool = False


class QueueWaits:
    """The client's waits: at most one per queue and condition."""

    def __init__(self, registry: QueueRegistry) -> None:
        self._registry = registry
        self._waiting: dict[tuple[str, int], QueueWait] = {}

    def wait(
        self,
        queue: QueueState,
        condition: int,
        size: int,
        total: int,
        callback: Callable[[object], None],
        ticket: int = 0,
    ) -> None:
        """Run `callback` in mid-turn once the condition holds or access is denied. For space,
        `size` and `total` are the number of messages and bytes needed."""
        found = self._waiting.get((queue.name, condition))
        if found is None:
            self._waiting[queue.name, condition] = QueueWait(
                queue, condition, size, total, callback, ticket
            )
        else:
            found.size, found.bytes = size, total

    def drop(self, queue: QueueState, condition: int) -> None:
        self._waiting.pop((queue.name, condition), None)

    def leave_line(self, queue: QueueState, now: float) -> None:
        """End a wait for space, and have the leader pass its place on at once."""
        if self._waiting.pop((queue.name, ROOM), None) is not None:
            self._registry.send(
                queue, WatchCondition(queue.name, ROOM, size=0), lambda _: None, now
            )

    def flush(self, now: float) -> None:
        for waiting in list(self._waiting.values()):
            if not waiting.polling and waiting.at <= now:
                waiting.polling = True
                waiting.at = now + KEEPALIVE_S
                self._poll(waiting, now)

    def on_notification(self, notification: ConditionMet) -> None:
        waiting = self._waiting.get((notification.queue, notification.condition))
        if waiting is not None:
            waiting.at = LONG_AGO

    def on_leader(self, group: GroupId) -> None:
        for waiting in self._waiting.values():
            if self._registry.group_of(waiting.queue) == group:
                waiting.at = LONG_AGO

    def deadline(self) -> float | None:
        if not self._waiting:
            return None
        return min((w.at for w in self._waiting.values() if not w.polling), default=None)

    def close(self) -> None:
        self._waiting.clear()

    def _poll(self, waiting: QueueWait, now: float) -> None:
        query = WatchCondition(
            waiting.queue.name, waiting.condition, waiting.size, waiting.bytes, waiting.ticket
        )
        self._registry.send(
            waiting.queue, query, lambda call: self._on_response(waiting, call), now, waits=True
        )

    def _on_response(self, waiting: QueueWait, call: Call) -> None:
        waiting.polling = False
        key = (waiting.queue.name, waiting.condition)
        result: Any = call.result
        if type(result) is ConditionStatus:
            waiting.ticket = result.ticket or waiting.ticket
        met = is_missing(result) or (type(result) is ConditionStatus and result.met)
        if (met or is_denied(result)) and self._waiting.get(key) is waiting:
            del self._waiting[key]
            waiting.callback(result)
