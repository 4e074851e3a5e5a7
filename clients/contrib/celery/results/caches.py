"""The result backend's two caches, which readers see as one.

| Cache | Evicts | Holds |
|---|---|---|
| `recent` | its oldest | The states of tasks, and the groups of finished chords |
| `kept` | nothing | Running chords, saved groups, and the keys that other libraries set |

Releases up to 0.9 have only `kept`. So during an upgrade, all workers share a chord's progress, and
a task's state may be in both caches (`_shared/migration/results.py`).
"""

from __future__ import annotations

from collections.abc import Callable
from typing import NamedTuple

from ..._shared.changes import Changes
from .store import CHUNK_BYTES, Store

UNFINISHED, READY, SUCCEEDED = range(3)
"""How final a task's state is."""


class Caches(NamedTuple):
    recent: Store
    kept: Store
    finality_of: Callable[[bytes], int]

    def get(self, key: str) -> bytes | None:
        # In this order, because a value is in `recent` before it leaves `kept`.
        return self._choose(self.kept.get_large(key), self.recent.get_large(key))

    def get_many(self, keys: list[str]) -> list[bytes | None]:
        kept, recent = self.kept.get_many_large(keys), self.recent.get_many_large(keys)
        return list(map(self._choose, kept, recent))

    def changes(self, key: str) -> Changes:
        return Changes(self.kept.locate(key), self.recent.locate(key))

    def _choose(self, kept: bytes | None, recent: bytes | None) -> bytes | None:
        """The kept one is newer. But Celery stores RETRY late, so a retry may have overtaken it."""
        if kept is None or recent is None:
            return recent if kept is None else kept
        return max(kept, recent, key=self.finality_of)

    def set_state(self, key: str, value: bytes, ttl: float | None) -> None:
        self.recent.set_large(key, value, ttl)
        if self.kept.get(key) is not None:
            self.kept.delete_large(key)

    def advance_state(
        self, key: str, value: bytes, ttl: float | None, stays: Callable[[bytes], bool] | None
    ) -> None:
        """Store a task's state, unless the stored one is a success or `stays`. Its first state
        takes one write."""
        may_be_first = len(value) <= CHUNK_BYTES and self.kept.get(key) is None
        if may_be_first and self.recent.add(key, value, ttl):
            return
        stored = self.get(key)
        if stored and (self.finality_of(stored) == SUCCEEDED or (stays and stays(stored))):
            return
        self.set_state(key, value, ttl)

    def touch(self, key: str, ttl: float | None) -> bool:
        return self.kept.touch_large(key, ttl) | self.recent.touch_large(key, ttl)

    def delete(self, key: str) -> None:
        self.recent.delete_large(key)
        if self.kept.get(key) is not None:
            self.kept.delete_large(key)
