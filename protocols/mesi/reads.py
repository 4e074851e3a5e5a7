"""Serves clients' reads from this node's cacher.

A hit never waits for a miss in the same frame. Its lease is checked against a fresh clock reading,
because the process may have been paused since the turn began.
"""

from __future__ import annotations

from collections.abc import Callable
from typing import Any

from ..plugin import Failure, Request, Result
from .cacher import Cacher
from .eviction import Line, LruCache
from .messages import Entries, Entry, Name, Read, ReadMany
from .replies import Replies
from .validation import validate

ENTRIES_BYTES = 4 << 20
"""Limit on the values in one `ReadMany` response."""


class PendingReadMany:
    """A `ReadMany` that waits for some of its keys."""

    __slots__ = ("bytes", "entries", "failure", "missing", "position", "request")

    def __init__(self, request: Request, position: int, count: int) -> None:
        self.request = request
        self.position = position
        self.entries: list[Entry | None] = [None] * count
        self.missing = 0
        self.bytes = 0
        self.failure: Failure | None = None

    def put(self, place: int, entry: Entry) -> None:
        self.bytes += len(entry.value)
        if self.bytes <= ENTRIES_BYTES:
            self.entries[place] = entry


class NodeReads:
    """Registers with the cacher as (request, position) or (`PendingReadMany`, index)."""

    def __init__(self, cacher: Cacher, lru: LruCache, replies: Replies) -> None:
        self._cacher = cacher
        self._lru = lru
        self._replies = replies

    def read(self, request: Request, position: int, read: Read, now: float) -> Result | None:
        """Return the result of a hit. A miss returns None and is answered later."""
        name = (read.cache, read.key)
        line = self._lru.hit_bounded(name) if read.bounded else self._lru.hit(name)
        if line is not None:
            return Entry(line.version, line.value or b"", line.state)
        failure = validate(read)
        if failure is not None:
            return failure
        self._cacher.read(name, (request, position), now, bounded=read.bounded)
        return None

    def read_many(
        self, request: Request, position: int, read: ReadMany, now: float
    ) -> Result | None:
        failure = validate(read)
        if failure is not None:
            return failure
        hit: Callable[[Name], Line | None]
        hit = self._lru.hit_bounded if read.bounded else self._lru.hit
        cache, many = read.cache, PendingReadMany(request, position, len(read.keys))
        for place, key in enumerate(read.keys):
            line = hit((cache, key))
            if line is not None:
                many.put(place, Entry(line.version, line.value or b"", line.state))
            else:
                many.missing += 1
                self._cacher.read((cache, key), (many, place), now, bounded=read.bounded)
        return Entries(tuple(many.entries)) if not many.missing else None

    def answer(self) -> None:
        """Answer the misses that the cacher has completed."""
        cacher = self._cacher
        if not cacher.answered:
            return
        answered, cacher.answered = cacher.answered, []
        for (asked, place), result in answered:
            if type(asked) is PendingReadMany:
                self._answer_one(asked, place, result)
            else:
                self._replies.add(asked, place, result)

    def _answer_one(self, many: PendingReadMany, place: int, result: Any) -> None:
        many.missing -= 1
        if type(result) is Entry:
            many.put(place, result)
        else:
            many.failure = result
        if not many.missing:
            entries = Entries(tuple(many.entries), many.failure)
            self._replies.add(many.request, many.position, entries)
