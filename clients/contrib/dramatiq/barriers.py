"""Counts each member of a barrier once, however often it runs and however large the barrier is.

A barrier is a count that remembers its members' ids. A count has room for 1,000 ids, so a larger
barrier moves the older ones to keys of their own, their *marks*. It forgets no id without a mark.

An arrival names the oldest id that it relies on. If the count still has that one, it has all later
ones too. For a barrier that has forgotten nothing that is `FIRST_ID`, so no read is needed.
"""

from __future__ import annotations

import contextlib
import random

from ...cache.cache import Cache
from ...cache.keys import key as stored_key

FIRST_ID = b"first"

IDS_KEPT = 200
MOVE_FROM, MOVE_BY = 500, 1_000
"""An arrival moves ids at a random number between these, so that few workers move the same ones."""

LARGE_MAX = 1_000
"""Barriers of which a process remembers that they have forgotten `FIRST_ID`."""


class Barriers:
    def __init__(self, cache: Cache) -> None:
        self._cache = cache
        self._large: dict[str, None] = {}

    def arrive(self, key: str, member: bytes, amount: int, ttl_s: float) -> bool:
        """Count a member down. Return False if it is the last one. It is safe to repeat."""
        name = stored_key(key)

        def count(after: bytes | None) -> bool:
            left = self._cache.count(name, -amount, minimum=1, ttl=ttl_s, id=member, after=after)
            return left.counted

        if key not in self._large:
            with contextlib.suppress(KeyError):
                return count(FIRST_ID)
            if len(self._large) >= LARGE_MAX:
                self._large.clear()
            self._large[key] = None
        while True:
            # The ids are read first, because an id has its mark before it is forgotten.
            _, ids = self._cache.get(name, (0, []))
            if member in ids or _mark(key, member) in self._cache:
                return True
            if len(ids) >= random.randint(MOVE_FROM, MOVE_BY):
                marks = [_mark(key, one) for one in ids[IDS_KEPT:]]
                self._cache.set_many(dict.fromkeys(marks, (0, ())), ttl=ttl_s)
                ids = ids[:IDS_KEPT]
            with contextlib.suppress(KeyError):  # Another worker has moved ids meanwhile.
                return count(ids[-1] if ids else None)


def _mark(key: str, member: bytes) -> str:
    return stored_key("counted", key, member.hex())
