"""Reads of clients at the cacher of this node.

The law: a hit is answered at once, and never waits for a miss of the same frame. It is judged by
the clock read after the frame came: a node that was stopped meanwhile must not trust an older time.
"""

from __future__ import annotations

from collections.abc import Callable
from typing import Any

from ..plugin import Failure, Request, Result
from .busy import Replies
from .cacher import Cacher
from .eviction import Line, Shelf
from .messages import Entries, Entry, Name, Read, ReadMany
from .validity import fault_of

ENTRIES_BYTES = 4 << 20
"""More of one `ReadMany` does not leave in one answer."""


class Many:
    """A `ReadMany` some of whose keys are on their way."""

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


class Reading:
    """The reads that this node serves. A waiter of the cacher is a (request, position) or a
    (`Many`, place)."""

    def __init__(self, cacher: Cacher, shelf: Shelf, replies: Replies) -> None:
        self._cacher = cacher
        self._shelf = shelf
        self._replies = replies

    def read(self, request: Request, position: int, read: Read, now: float) -> Result | None:
        """The answer, if it is a hit; else it comes by `Replies`."""
        name = (read.cache, read.key)
        line = self._shelf.hit_bounded(name) if read.bounded else self._shelf.hit(name)
        if line is not None:
            return Entry(line.version, line.value or b"", line.state)
        failure = fault_of(read)
        if failure is not None:
            return failure
        self._cacher.read(name, (request, position), now, bounded=read.bounded)
        return None

    def read_many(
        self, request: Request, position: int, read: ReadMany, now: float
    ) -> Result | None:
        failure = fault_of(read)
        if failure is not None:
            return failure
        hit: Callable[[Name], Line | None]
        hit = self._shelf.hit_bounded if read.bounded else self._shelf.hit
        cache, many = read.cache, Many(request, position, len(read.keys))
        for place, key in enumerate(read.keys):
            line = hit((cache, key))
            if line is not None:
                many.put(place, Entry(line.version, line.value or b"", line.state))
            else:
                many.missing += 1
                self._cacher.read((cache, key), (many, place), now, bounded=read.bounded)
        return Entries(tuple(many.entries)) if not many.missing else None

    def answer(self) -> None:
        """Give out what the cacher was answered."""
        cacher = self._cacher
        if not cacher.answered:
            return
        answered, cacher.answered = cacher.answered, []
        for (asked, place), result in answered:
            if type(asked) is Many:
                self._answer_one(asked, place, result)
            else:
                self._replies.add(asked, place, result)

    def _answer_one(self, many: Many, place: int, result: Any) -> None:
        many.missing -= 1
        if type(result) is Entry:
            many.put(place, result)
        else:
            many.failure = result
        if not many.missing:
            entries = Entries(tuple(many.entries), many.failure)
            self._replies.add(many.request, many.position, entries)
