"""Remembers which events are set after their setters have gone, in bounded space.

Programs make an event per job and never clear it, so a full table must forget some. Forgetting the
oldest would let one such program push out another's only event, such as `migrated`. So the table
forgets the events of the commonest prefixes first. Random ids have no common prefix, but a common
length. The table looks only at its older half, so that each event outlasts `EVENTS_MAX // 2`
others, whatever its name.
"""

from __future__ import annotations

import heapq
from collections import Counter
from itertools import islice

from ..limits.names import Prefixes, prefix_of

EVENTS_MAX = 100_000
FORGET_STEP = 1_000
"""Forgotten at once, which spreads the cost of finding them. A change of either number needs a new
cluster version."""


class KeptEvents:
    def __init__(self) -> None:
        self.names: dict[str, str] = {}
        """Each event with its prefix. The least recently used comes first."""
        self.prefixes = Prefixes()

    def use(self, name: str) -> None:
        """Add an event, or make it the most recently used."""
        if name in self.names:
            self.names[name] = self.names.pop(name)
        else:
            self.names[name] = prefix_of(name)
            self.prefixes.add(name)

    def discard(self, name: str) -> None:
        if name in self.names:
            del self.names[name]
            self.prefixes.remove(name)

    def to_forget(self) -> list[str]:
        """The events that must go to keep the table within its limit."""
        if len(self.names) <= EVENTS_MAX:
            return []
        names, counts = self.names, self.prefixes.counts
        older_half = list(islice(names, EVENTS_MAX // 2))
        forms = dict.fromkeys([(len(name), names[name]) for name in older_half])
        prefixes_by_length = Counter([length for length, _ in forms])

        def similar_names(name: str) -> int:
            return max(counts[names[name]], prefixes_by_length[len(name)])

        return heapq.nlargest(FORGET_STEP, older_half, key=similar_names)
