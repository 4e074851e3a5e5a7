"""Fetches under way: what is asked of homes and not answered yet.

The law: a reader may be answered by a fetch that was sent after it came. By one sent before, only
while the lease shows that no write was finished meanwhile without us, and only by what is not older
than an invalidation that was acknowledged: whoever comes after an acknowledgement shares no earlier
flight (IS_D, and IS_DI once it was overtaken; both live here, outside the LRU).
"""

from __future__ import annotations

from typing import Any

from .eviction import FOREVER, Line
from .messages import Name

WAITERS_MAX = 10_000
"""Readers of one flight; more are refused."""


class Waiter:
    """One who reads. `joined`: the first number that is sent after it came."""

    __slots__ = ("came_at", "joined", "who")

    def __init__(self, who: Any, joined: int, came_at: float) -> None:
        self.who = who
        self.joined = joined
        self.came_at = came_at


class Sample:
    """A hit that is compared with the home; void once the line was invalidated or ended."""

    __slots__ = ("line", "void")

    def __init__(self, line: Line) -> None:
        self.line = line
        self.void = False


class Flight:
    """One name on its way. `first`: of the numbers it was asked by, 0 before that. `floor`: what is
    older must not be kept. `barrier`: nothing asked up to this number may be kept."""

    __slots__ = (
        "asked_at",
        "barrier",
        "first",
        "floor",
        "group",
        "how",
        "name",
        "tries",
        "waiters",
    )

    def __init__(self, name: Name, how: int, group: int) -> None:
        self.name = name
        self.how = how
        self.group = group
        self.waiters: list[Waiter] = []
        self.first = 0
        self.floor = 0
        self.barrier = 0
        self.asked_at = -FOREVER
        self.tries = 0

    @property
    def state(self) -> str:
        """As the literature calls it."""
        return "IS_DI" if self.floor or self.barrier else "IS_D"

    def part(self, number: int, good: bool) -> list[Waiter]:
        """Take out those whom an answer to `number` answers; `good`: all of them."""
        waiters = self.waiters
        if good:
            self.waiters = []
            return waiters
        answered = [waiter for waiter in waiters if waiter.joined <= number]
        self.waiters = [waiter for waiter in waiters if waiter.joined > number]
        return answered

    def late(self, now: float, patience_s: float) -> list[Waiter]:
        """Take out those whose time is up; they stand in the order they came in."""
        waiters = self.waiters
        self.waiters = [waiter for waiter in waiters if waiter.came_at + patience_s > now]
        return waiters[: len(waiters) - len(self.waiters)]

    def again(self) -> None:
        """Those who are left begin a flight of their own."""
        self.first = self.floor = self.barrier = self.tries = 0
        self.asked_at = -FOREVER


class Writing:
    """Writes of one name by this cacher's own client: IM_A, or SM_A when it held a line (which goes
    at once). `number`: of the last; `floor`: by invalidations since."""

    __slots__ = ("count", "floor", "number", "state")

    def __init__(self, state: str) -> None:
        self.count = 0
        self.number = 0
        self.floor = 0
        self.state = state
