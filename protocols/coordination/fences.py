"""The highest token of each fence, and what must be remembered of deleted ones.

A deleted fence must still refuse its stale tokens, in bounded space. The latest deletions are kept
exactly. Older ones are merged into *floors*: one chosen by a hash of the name, and one by a hash of
its prefix. Both are at least the fence's token, so an unknown name starts at the lower of its two.
That can refuse a valid token, but only if `DELETED_MAX` deletions followed a higher one.
"""

from __future__ import annotations

from collections import OrderedDict
from zlib import crc32

from ..limits.names import Prefixes, prefix_of

DELETED_MAX = 20_000
FLOORS = 1 << 15
"""For names, and as many for prefixes. A change of either number needs a new cluster version."""


class Fences:
    def __init__(self) -> None:
        self.tokens: dict[str, int] = {}
        self.deleted: OrderedDict[str, int] = OrderedDict()
        self.floors: dict[int, int] = {}
        self.prefixes = Prefixes()

    def highest(self, name: str) -> int:
        """At least every token that has passed this fence."""
        known = self.tokens.get(name) or self.deleted.get(name)
        return known or min(self.floors.get(slot, 0) for slot in _slots(name))

    def record(self, name: str, token: int) -> None:
        if name not in self.tokens:
            self.prefixes.add(name)
            self.deleted.pop(name, None)
        self.tokens[name] = token

    def delete(self, name: str) -> bool:
        if name not in self.tokens:
            return False
        self.prefixes.remove(name)
        self.deleted[name] = self.tokens.pop(name)
        if len(self.deleted) > DELETED_MAX:
            oldest, token = self.deleted.popitem(last=False)
            for slot in _slots(oldest):
                self.floors[slot] = max(token, self.floors.get(slot, 0))
        return True


def _slots(name: str) -> tuple[int, int]:
    return crc32(name.encode()) % FLOORS, FLOORS + crc32(prefix_of(name).encode()) % FLOORS
