"""Checks bounded counts against a model of the additions that each may have seen.

Nothing leaves a count during a run, apart from the `BRIEF` window. So a total includes each
addition that had returned before its call began, and none that was refused or has yet to begin.
"""

from __future__ import annotations

import math
from dataclasses import dataclass

from .....clients.cache.counts import Count
from ..clock import DRIFT_MAX
from ..mix import CacheMode
from ..scheduler import Scheduler
from ..store import SimulatedStore
from ..violation import Violation
from .real_time import SLACK_S

PLAIN, MOVING, SLIDING, BRIEF = KINDS = "plain", "moving", "sliding", "brief"
MAXIMUM = {PLAIN: 5, MOVING: 3, SLIDING: 3, BRIEF: 2}
LONG_S, BRIEF_S = 10**6, 1.0

REFUSALS = 3
"""After so many, the clients move on to a new key."""


@dataclass(slots=True)
class Addition:
    """`counted` stays None if the outcome is unknown. Repeats with one id are one addition."""

    kind: str
    key: str
    number: int
    began: float
    returned: float = math.inf
    counted: bool | None = None


class CountChecker:
    """Checks one cache. `store` is the external store, if it holds this cache's values."""

    def __init__(self, mode: CacheMode, scheduler: Scheduler, store: SimulatedStore | None) -> None:
        self.mode = mode
        self._scheduler = scheduler
        self._store = store
        self._keys_used = dict.fromkeys(KINDS, 0)
        self._additions: dict[str, list[Addition]] = {}

    def key(self, kind: str) -> str:
        return f"{kind}{self._keys_used[kind]}"

    def begin(self, kind: str) -> Addition:
        additions = self._additions.setdefault(key := self.key(kind), [])
        additions.append(Addition(kind, key, len(additions), self._scheduler.now))
        return additions[-1]

    def end(self, addition: Addition, count: Count) -> None:
        kind, key, additions = addition.kind, addition.key, self._additions[addition.key]
        if addition.counted and not count and self._is_exact():
            raise Violation(f"{key} in {self.mode.name!r} refuses an id that it has counted")
        addition.counted = addition.counted or count.counted
        addition.returned = min(addition.returned, self._scheduler.now)
        self.saw(kind, key, addition.began, count.total, added=count.counted)
        if not count and count.total != MAXIMUM[kind]:
            raise Violation(f"{key} in {self.mode.name!r} refuses at a total of {count.total}")
        if count and self._is_exact():
            self._check_limit(addition, [one for one in additions if one.counted])
        refusals = sum(one.counted is False for one in additions)
        if kind != BRIEF and refusals >= REFUSALS and key == self.key(kind):
            self._keys_used[kind] += 1

    def saw(self, kind: str, key: str, began: float, total: int, added: bool = False) -> None:
        """Check the total that a call from `began` until now has returned."""
        additions, is_exact = self._additions.get(key, []), self._is_exact()
        least = int(added)
        if is_exact and kind != BRIEF:
            least += sum(bool(one.counted) and one.returned < began for one in additions)
        possible = sum(one.counted is not False or not is_exact for one in additions)
        if not least <= total <= (most := min(possible, MAXIMUM[kind])):
            raise Violation(f"{key} in {self.mode.name!r} is {total}, and not {least} to {most}")

    def _check_limit(self, addition: Addition, counted: list[Addition]) -> None:
        if addition.kind == BRIEF:
            since = self._scheduler.now - BRIEF_S / (1 + DRIFT_MAX) + SLACK_S
            counted = [one for one in counted if one.began > since]
        if len(counted) > MAXIMUM[addition.kind]:
            raise Violation(f"{addition.key} in {self.mode.name!r} has let {len(counted)} pass")

    def _is_exact(self) -> bool:
        store = self._store
        return self.mode.durable and (store is None or not store.restarts + store.flushes)
