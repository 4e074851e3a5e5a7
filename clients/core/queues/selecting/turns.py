"""Keeps a backlog of higher priority from starving a selector's other queues.

A queue is *overdue* once `PASSES_MAX` messages have overtaken its offer only for their priority.
Overdue queues get one message each, and together at most every second one.
"""

from __future__ import annotations

from collections.abc import Sequence
from operator import attrgetter
from typing import NamedTuple

from .reservations import Reservation

PASSES_MAX = 20


class Choice(NamedTuple):
    """`size` messages that no claim covers. `order` and `more` are as in `Offer`."""

    order: tuple[int, int]
    queue: Reservation
    size: int
    more: bool


class Turns:
    def __init__(self) -> None:
        self._passes: dict[Reservation, int] = {}
        self._is_next = False
        """Whether the last message was chosen by its priority."""

    def overdue(self, choices: Sequence[Choice], room: int) -> list[Choice]:
        """The choices that get a message now."""
        passes = self._passes
        if not passes:
            return []
        self._passes = {one.queue: passes[one.queue] for one in choices if one.queue in passes}
        due = [one for one in choices if one.size and passes.get(one.queue, 0) >= PASSES_MAX]
        return sorted(due, key=attrgetter("queue.served_at"))[: (room + self._is_next) // 2]

    def on_turn(self, choice: Choice) -> None:
        del self._passes[choice.queue]
        self._is_next = False

    def on_claimed(self, claimed: Sequence[tuple[Choice, int]], choices: Sequence[Choice]) -> None:
        """`claimed` has choices of one order, and `choices` has all, best first."""
        count = sum([count for _, count in claimed])
        if not count:
            return
        self._is_next = True
        for choice, _ in claimed:
            self._passes.pop(choice.queue, None)
        urgency, rank = claimed[0][0].order
        for choice in reversed(choices):
            if choice.order[0] <= urgency:
                break
            if choice.order[1] <= rank:
                self._passes[choice.queue] = self._passes.get(choice.queue, 0) + count
