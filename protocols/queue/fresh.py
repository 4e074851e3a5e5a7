"""Compact storage for ready, never-leased messages, in the batches they were put in.

Messages are ordered by priority, then by id (arrival order). They leave only from the front, so
messages with a ttl or a group are stored elsewhere.
"""

from __future__ import annotations

from bisect import insort
from collections import deque
from collections.abc import Iterator

from .messages import Row
from .records import FIRST_PRIORITY, Batch, rank, size

BYTES_MAX = 1 << 62

TAKEN_BYTES_MAX = 64 * 1024
"""Trim a batch once this much of it is consumed. Otherwise the consumed rows would stay in memory,
unaccounted, until its last message leaves."""


class Lane:
    """The batches of one priority. `taken` rows (`taken_bytes`) of the first are consumed."""

    __slots__ = ("batches", "taken", "taken_bytes")

    def __init__(self) -> None:
        self.batches: deque[Batch] = deque()
        self.taken = self.taken_bytes = 0


class Fresh:
    """Holds `count` messages. `levels` lists the keys of `lanes`, highest priority first."""

    __slots__ = ("count", "lanes", "levels")

    def __init__(self) -> None:
        self.count = 0
        self.lanes: dict[int, Lane] = {}
        self.levels: list[int] = []

    def put(self, priority: int, batch: Batch) -> None:
        """Append a batch. Consecutive ids are merged, so equal contents give equal batches."""
        level = FIRST_PRIORITY - priority
        lane = self.lanes.get(level)
        if lane is None:
            lane = self.lanes[level] = Lane()
            insort(self.levels, level)
        elif (last := lane.batches[-1]).first + len(last.rows) == batch.first:
            lane.batches[-1] = Batch(last.first, last.at_us, last.rows + batch.rows)
            self.count += len(batch.rows)
            return
        lane.batches.append(batch)
        self.count += len(batch.rows)

    @property
    def first_rank(self) -> int:
        """The rank of the message that is next; there must be one."""
        level = self.levels[0]
        lane = self.lanes[level]
        return rank(FIRST_PRIORITY - level, lane.batches[0].first + lane.taken)

    def take(self, count: int, bytes_max: int) -> tuple[Batch, int]:
        """Remove up to `count` messages from the next batch, stopping once `bytes_max` is reached.
        Return them and their size. There must be one."""
        return self._take(self.levels[0], count, bytes_max)

    def take_oldest(self) -> tuple[Batch, int]:
        """Remove the lowest id of any priority, which must exist. Return it and its size."""
        return self._take(self._oldest_level(), 1, 0)

    def _take(self, level: int, count: int, bytes_max: int) -> tuple[Batch, int]:
        lane = self.lanes[level]
        batch, start = lane.batches[0], lane.taken
        rows = batch.rows[start : start + count]
        total = 0
        for taken, row in enumerate(rows, 1):
            total += len(row.body) if not row.headers else size(row)
            if total >= bytes_max:
                rows = rows[:taken]
                break
        lane.taken += len(rows)
        lane.taken_bytes += total
        self.count -= len(rows)
        if lane.taken == len(batch.rows):
            lane.batches.popleft()
            lane.taken = lane.taken_bytes = 0
            if not lane.batches:
                del self.lanes[level]
                self.levels.remove(level)
        elif lane.taken_bytes >= TAKEN_BYTES_MAX:
            left = batch.rows[lane.taken :]
            lane.batches[0] = Batch(batch.first + lane.taken, batch.at_us, left)
            lane.taken = lane.taken_bytes = 0
        return Batch(batch.first + start, batch.at_us, rows), total

    def _oldest_level(self) -> int:
        def oldest(level: int) -> int:
            lane = self.lanes[level]
            return lane.batches[0].first + lane.taken

        return min(self.levels, key=oldest)

    def oldest(self) -> tuple[int, int]:
        """(id, real time of its put) of the message with the lowest id; there must be one."""
        lane = self.lanes[self._oldest_level()]
        batch = lane.batches[0]
        return batch.first + lane.taken, batch.at_us

    def __iter__(self) -> Iterator[tuple[int, int, Row]]:
        """Yield (id, real time, row) in delivery order."""
        for level in self.levels:
            lane = self.lanes[level]
            start = lane.taken
            for batch in lane.batches:
                for place in range(start, len(batch.rows)):
                    yield batch.first + place, batch.at_us, batch.rows[place]
                start = 0

    def copy(self) -> list[tuple[int, int, list[Batch]]]:
        """(level, taken, batches) of every lane, for a snapshot."""
        return [
            (level, self.lanes[level].taken, list(self.lanes[level].batches))
            for level in self.levels
        ]

    def take_batch(self) -> tuple[Batch, int]:
        """Remove the rest of any batch, which must exist. Return it and its size."""
        level, lane = next(iter(self.lanes.items()))
        return self._take(level, len(lane.batches[0].rows), BYTES_MAX)
