"""An index of values by expiry time.

It is derived from the rows and is not replicated. Entries are removed eagerly with their rows.
"""

from __future__ import annotations

import heapq
from itertools import islice

Timed = tuple[str, str, int]
"""(cache, key, version)"""

BUCKET_US = 100_000
"""Values expire a bucket at a time, so up to this late."""

SPARE = 1_000


class Deadlines:
    def __init__(self) -> None:
        self.buckets: dict[int, dict[Timed, int]] = {}
        # Bucket numbers, including some of removed buckets.
        self._heap: list[int] = []

    def add(self, row: Timed, deadline_us: int) -> None:
        number = deadline_us // BUCKET_US
        bucket = self.buckets.get(number)
        if bucket is None:
            bucket = self.buckets[number] = {}
            heapq.heappush(self._heap, number)
            if len(self._heap) > 2 * len(self.buckets) + SPARE:
                self._heap = list(self.buckets)
                heapq.heapify(self._heap)
        bucket[row] = deadline_us

    def remove(self, row: Timed, deadline_us: int) -> None:
        number = deadline_us // BUCKET_US
        bucket = self.buckets.get(number)
        if bucket is not None and bucket.pop(row, None) is not None and not bucket:
            del self.buckets[number]

    def next_us(self) -> int | None:
        """When the earliest bucket is due; None if there is none."""
        heap, buckets = self._heap, self.buckets
        while heap and heap[0] not in buckets:
            heapq.heappop(heap)
        return (heap[0] + 1) * BUCKET_US if heap else None

    def due(self, time_us: int, limit: int) -> list[tuple[Timed, int]]:
        """Return up to `limit` (row, deadline) pairs of the earliest bucket, if it is due."""
        next_us = self.next_us()
        if next_us is None or next_us > time_us:
            return []
        return list(islice(self.buckets[self._heap[0]].items(), limit))
