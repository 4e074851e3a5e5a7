"""Waiting for what a queue comes to: room for more, or nothing left in it.

The law: the leader keeps a wait for a second only, and its hint may be lost; so it is asked again
in every pulse, at each hint, and at each new leader, until it is there or nobody waits.
"""

from __future__ import annotations

from collections.abc import Callable
from typing import Any

import msgspec

from ....protocols.plugin import GroupId
from ....protocols.queue.messages import Await, Awaited, Came
from ...core.policy import KEEPALIVE_S
from ...core.records import Call
from .records import Errands, QueueState, is_missing

AT_ONCE = float("-inf")


class Waiting(msgspec.Struct, eq=False):
    """One wait at a queue. `at`: when it is asked next; `asking`: it is asked now."""

    queue: QueueState
    what: int
    size: int
    bytes: int
    there: Callable[[], None]
    at: float = AT_ONCE
    asking: bool = False


class Awaits:
    """The waits of a client, at most one of a kind for each queue."""

    def __init__(self, errands: Errands) -> None:
        self._errands = errands
        self._waiting: dict[tuple[str, int], Waiting] = {}

    def wait(
        self, queue: QueueState, what: int, size: int, total: int, there: Callable[[], None]
    ) -> None:
        """Call `there`, in the midst of a turn, once it is so. `size` and `total`: the messages
        for which there shall be room, and their bytes."""
        found = self._waiting.get((queue.name, what))
        if found is None:
            self._waiting[queue.name, what] = Waiting(queue, what, size, total, there)
        else:
            found.size, found.bytes = size, total

    def drop(self, queue: QueueState, what: int) -> None:
        """Nobody waits any more."""
        self._waiting.pop((queue.name, what), None)

    def flush(self, now: float) -> None:
        for waiting in list(self._waiting.values()):
            if not waiting.asking and waiting.at <= now:
                waiting.asking = True
                waiting.at = now + KEEPALIVE_S
                self._ask(waiting, now)

    def told(self, hint: Came) -> None:
        """What was waited for may be there."""
        waiting = self._waiting.get((hint.queue, hint.what))
        if waiting is not None:
            waiting.at = AT_ONCE

    def led(self, group: GroupId) -> None:
        """A leader that knows of no wait yet."""
        for waiting in self._waiting.values():
            if self._errands.group_of(waiting.queue) == group:
                waiting.at = AT_ONCE

    def deadline(self) -> float | None:
        """When a wait is asked again."""
        return min((w.at for w in self._waiting.values() if not w.asking), default=None)

    def close(self) -> None:
        self._waiting.clear()

    def _ask(self, waiting: Waiting, now: float) -> None:
        query = Await(waiting.queue.name, waiting.what, waiting.size, waiting.bytes)
        self._errands.ask(
            waiting.queue, query, lambda call: self._answered(waiting, call), now, waits=True
        )

    def _answered(self, waiting: Waiting, call: Call) -> None:
        waiting.asking = False
        key = (waiting.queue.name, waiting.what)
        result: Any = call.result
        there = is_missing(result) or (type(result) is Awaited and result.there)
        if there and self._waiting.get(key) is waiting:
            del self._waiting[key]
            waiting.there()
