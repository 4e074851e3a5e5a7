"""Lets a durable cache with `max_bytes` take writes on full nodes, without growing.

Replicas have different limits, so the state machine cannot know that a node is full. The home
therefore follows such writes with an `Evict` back to the size that the cache had before them.
"""

from __future__ import annotations

from collections import Counter
from functools import partial

from ..messages import Evict
from .backend import Callback, Host, internal_command

EVICTED_DIVISOR = 2
"""One write may evict at most half of its cache's other rows in the partition."""


class Ceilings:
    def __init__(self, home: Host) -> None:
        self._home = home
        self._ceilings: dict[str, int] = {}
        """By cache. It is kept while an `Evict` is under way, because the cache is larger then."""
        self._due: dict[str, None] = {}
        self._proposed: Counter[str] = Counter()

    def admit(self, cache: str, more: int, replaced: int) -> bool:
        """Arrange that a write evicts as much as it adds. Return False if it cannot.

        `replaced` is the memory of the row that the write replaces, which makes no room.
        """
        home = self._home
        table = home.machine.tables.get(cache)
        if table is None or not home.machine.share_of(cache):
            return False
        ceiling = self._ceilings.get(cache, table.memory)
        if more > (ceiling - replaced) // EVICTED_DIVISOR:
            return False
        self._ceilings[cache] = ceiling
        self._due[cache] = None
        return True

    def of(self, cache: str) -> int:
        """The memory at which the cache evicts at present."""
        return self._ceilings.get(cache, self._home.machine.share_of(cache))

    def propose(self) -> None:
        """Call it after the admitted writes have been proposed."""
        home = self._home
        while self._due:
            cache, _ = self._due.popitem()
            self._proposed[cache] += 1
            command = internal_command(Evict(cache, self._ceilings[cache]))
            home.port.propose(home.group, command, Callback(home, partial(self._on_evicted, cache)))

    def _on_evicted(self, cache: str, _: object) -> None:
        self._proposed[cache] -= 1
        if not self._proposed[cache]:
            del self._proposed[cache]
            if cache not in self._due:
                del self._ceilings[cache]
