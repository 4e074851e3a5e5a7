"""Holds back a page of keys, or their count, while a holder may still contradict it.

A backend shows a write before its invalidation is complete. A result therefore waits for the
invalidations of its cache that were in progress when it was computed. Later writes cannot starve
it. The query does not tell the page's range, because it moves on past expired keys.
"""

from __future__ import annotations

from collections.abc import Mapping
from typing import Any, NamedTuple

from ...errors import Code
from ...plugin import Failure, Request
from ..messages import KeyList, Name, Sized
from ..replies import Replies
from .writes import WriteBatch

HELD_MAX = 256

BUSY = Failure(
    Code.BUSY, f"the limit of {HELD_MAX} listings is waiting in this partition; retry later"
)


class HeldListing(NamedTuple):
    request: Request
    position: int
    result: KeyList | Sized
    awaited: list[WriteBatch]


class Listings:
    def __init__(self, batches: Mapping[Name, WriteBatch], replies: Replies) -> None:
        self.held: list[HeldListing] = []
        self._batches = batches
        self._replies = replies

    def reply(self, request: Request, position: int, result: KeyList | Sized) -> None:
        query: Any = request.operations[position]
        awaited = [
            batch
            for (cache, _), batch in self._batches.items()
            if cache == query.cache and not batch.is_invalidated
        ]
        if awaited and len(self.held) < HELD_MAX:
            self.held.append(HeldListing(request, position, result, awaited))
        else:
            self._replies.add(request, position, BUSY if awaited else result)

    def advance(self) -> None:
        for request, position, result, awaited in self.held:
            while awaited and awaited[-1].is_invalidated:
                awaited.pop()
            if not awaited:
                self._replies.add(request, position, result)
        self.held = [listing for listing in self.held if listing.awaited]

    def fail_all(self, failure: Failure) -> None:
        for listing in self.held:
            self._replies.add(listing.request, listing.position, failure)
        self.held.clear()
