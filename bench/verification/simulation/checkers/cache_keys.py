"""Checks TTL reads and listings by prefix against the writes that they may have seen.

Each write has a TTL of its own, so a remaining TTL identifies the write. A read may see any write
that began before the read ended, unless a later write had returned before the read began.
"""

from __future__ import annotations

import math
from collections.abc import Sequence
from dataclasses import dataclass

from ...histories.write_back import LEASED_NS
from ..mix import CacheMode
from ..scheduler import Scheduler
from ..store import SimulatedStore
from ..violation import Violation

KEYS = ("p", "p.z", "p/", "p/1", "p/2", "p/3", "p0")

TTL_STEP_S, TTL_STEPS = 10**6, 300
"""TTLs are multiples of about 11 days, which no run or clock fault uses up."""

ABSENT, NO_EXPIRY = -1, 0
"""States of a key. Any other state is its TTL in steps."""


@dataclass(slots=True)
class KeyWrite:
    """`returned` stays infinite if the outcome is unknown."""

    state: int
    began: float
    returned: float = math.inf
    local: bool = False


class CacheKeysChecker:
    """Checks one cache. `store` is the external store, if it holds this cache's values."""

    def __init__(self, mode: CacheMode, scheduler: Scheduler, store: SimulatedStore | None) -> None:
        self.mode = mode
        self._scheduler = scheduler
        self._store = store
        self._writes = {key: [KeyWrite(ABSENT, -1.0, -1.0)] for key in KEYS}
        self._count = 0
        self.refused_s: dict[str, float] = {}
        """By key, when a node last refused a write-back."""

    def next_ttl(self) -> int:
        self._count += 1
        return self._count % TTL_STEPS + 1

    def begin_write(self, key: str, state: int) -> KeyWrite:
        write = KeyWrite(state, self._scheduler.now)
        self._writes[key].append(write)
        return write

    def end_write(self, write: KeyWrite, local: bool) -> None:
        write.returned, write.local = self._scheduler.now, local

    def read_ttl(self, who: str, key: str, began: float, state: int) -> None:
        possible = self._possible(key, began)
        if possible and state not in possible:
            name = (self.mode.name, key)
            raise Violation(f"{who} reads {state} of {name}, whose TTL is one of {possible}")

    def listed(self, who: str, prefix: str, began: float, keys: Sequence[str]) -> None:
        what = f"{who} lists {list(keys)} for {prefix!r} in {self.mode.name!r}"
        matching = [key for key in KEYS if key.startswith(prefix)]
        if sorted(keys) != [key for key in matching if key in keys]:
            raise Violation(f"{what}: a key is repeated or lacks the prefix")
        for key in matching:
            possible = self._possible(key, began)
            if possible and all((state == ABSENT) == (key in keys) for state in possible):
                raise Violation(f"{what}, but {key!r} is in one of the states {possible}")

    def _possible(self, key: str, began: float) -> list[int]:
        """The states that a read from `began` until now may see. Empty if data was lost."""
        if self._store is not None and self._store.restarts + self._store.flushes:
            return []
        writes = self._writes[key]
        latest = max(
            w.began for w in writes if w.returned < began and not self._may_be_lost(key, w)
        )
        states = [write.state for write in writes if write.returned >= latest]
        return [*states, ABSENT] if self.mode.evicts else states

    def _may_be_lost(self, key: str, write: KeyWrite) -> bool:
        """A local write is lost with its lease, or when a full store refuses its write-back."""
        full = self.refused_s.get(key, -math.inf) >= write.began
        return write.local and (full or self._scheduler.now >= write.began + LEASED_NS / 1e9)
