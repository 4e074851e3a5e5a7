"""Compact storage for ready, never-leased messages, in the batches they were put in.

Messages are ordered by priority, then by id (arrival order). Taking one from the middle splits its
batch, so messages with a ttl or a group are stored elsewhere. The older ones may be sealed.
"""

from __future__ import annotations

from bisect import bisect_right, insort
from collections import deque
from collections.abc import Callable, Iterator
from itertools import islice
from operator import attrgetter
from typing import NamedTuple

from ..messages import Row
from .files import FileBuilder
from .records import (
    FIRST_PRIORITY,
    MESSAGE_BYTES,
    NO_DEQUE,
    SEALED_BATCH_BYTES,
    Batch,
    Record,
    SealedRow,
    rank,
    size,
)
from .sealed import SealedBatch
from .usage import Usage

UNLIMITED = 1 << 64

INDEX_ROW_BYTES = 8

LISTED_MAX = 64
"""A lane keeps this many batches in a list, which is far smaller than a deque."""

TAKEN_BYTES_MAX = 64 * 1024
"""Trim a batch once this much of it is consumed. Otherwise the consumed rows would stay in memory,
unaccounted, until its last message leaves."""


_first = attrgetter("first")


class Lane:
    """The messages of one priority: `sealed`, then `batches`. `taken` rows (`taken_bytes`) of the
    first of `batches` are gone."""

    __slots__ = ("batches", "sealed", "taken", "taken_bytes")

    def __init__(self) -> None:
        self.sealed: deque[SealedBatch] = NO_DEQUE
        self.batches: list[Batch] | deque[Batch] = []
        self.taken = self.taken_bytes = 0

    @property
    def first(self) -> int:
        return self.sealed[0].first if self.sealed else self.batches[0].first + self.taken

    def take(self, count: int, bytes_max: int) -> tuple[Batch, int]:
        """Remove rows from the first of `batches`, and return them and their size."""
        batch, start = self.batches[0], self.taken
        rows = batch.rows[start : start + count]
        total = 0
        for taken, row in enumerate(rows, 1):
            total += len(row.body) if not row.headers else size(row)
            if total >= bytes_max:
                rows = rows[:taken]
                break
        self.taken += len(rows)
        self.taken_bytes += total
        if self.taken == len(batch.rows):
            del self.batches[0]
            self.taken = self.taken_bytes = 0
        elif self.taken_bytes >= TAKEN_BYTES_MAX:
            self.batches[0] = Batch(batch.first + self.taken, batch.at_us, batch.rows[self.taken :])
            self.taken = self.taken_bytes = 0
        return Batch(batch.first + start, batch.at_us, rows), total

    def find(self, priority: int, message: int) -> Record | None:
        """Return a message as a record, and leave it here."""
        if self.batches and message >= self.batches[0].first + self.taken:
            batch = self.batches[bisect_right(self.batches, message, key=_first) - 1]
            if message - batch.first < len(batch.rows):
                return Record(message, batch.rows[message - batch.first], batch.at_us)
        elif (place := bisect_right(self.sealed, message, key=_first) - 1) >= 0:
            return (found := self.sealed[place].around(priority, message)) and found[0]
        return None

    def records_above(self, priority: int, after: int) -> Iterator[Record]:
        """Yield the messages with higher ids as records, and leave them here."""
        start = max(0, bisect_right(self.sealed, after, key=_first) - 1)
        for sealed in islice(self.sealed, start, None):
            yield from sealed.records_above(priority, after)
        if self.batches:
            after = max(after, self.batches[0].first + self.taken - 1)
        start = max(0, bisect_right(self.batches, after, key=_first) - 1)
        for batch in islice(self.batches, start, None):
            for offset in range(max(0, after + 1 - batch.first), len(batch.rows)):
                yield Record(batch.first + offset, batch.rows[offset], batch.at_us)

    def remove(self, record: Record, usage: Usage) -> None:
        """Remove a message that `find` has returned. A sealed one keeps its place in its file."""
        message, row = record.id, record.row
        if type(row) is SealedRow:
            whole = self.sealed[place := bisect_right(self.sealed, message, key=_first) - 1]
            _, parts = whole.around(row.priority, message) or (None, [])
            del self.sealed[place]
            for part in reversed(parts):
                self.sealed.insert(place, part)
            usage.add_fixed(sum([part.memory for part in parts]) - whole.memory)
            usage.add_sealed(-1, -row.size)
            return
        batch = self.batches[place := bisect_right(self.batches, message, key=_first) - 1]
        start, offset = 0, message - batch.first
        if not place:
            start, self.taken, self.taken_bytes = self.taken, 0, 0
        del self.batches[place]
        for begin, end in ((offset + 1, len(batch.rows)), (start, offset)):
            if rows := batch.rows[begin:end]:
                self.batches.insert(place, Batch(batch.first + begin, batch.at_us, rows))
        usage.add_rows((row,), size(row), -1)

    def seal(self, builder: FileBuilder, usage: Usage) -> None:
        """Move the first rows of `batches` into the builder's current block."""
        block, position, batches = builder.block, builder.position, []
        while self.batches and builder.block == block and not builder.full:
            batch, total = self.take(*builder.room)
            builder.add(batch.rows, total)
            usage.add_rows(batch.rows, total, -1)
            batches.append(batch)
        sealed = SealedBatch.of(builder.number, block, position, batches)
        self.sealed = self.sealed or deque()
        self.sealed.append(sealed)
        self.batches = self.batches or []
        usage.add_sealed(sealed.count, sealed.total)
        usage.add_fixed(sealed.memory)


class Taken(NamedTuple):
    """Messages that have left, and their size. If they were sealed, `index_bytes` of memory are
    freed; otherwise it is None."""

    batches: list[Batch]
    number: int
    total: int
    index_bytes: int | None


class Fresh:
    """Holds `count` messages. `levels` lists the keys of `lanes`, highest priority first."""

    __slots__ = ("count", "lanes", "levels")

    def __init__(self) -> None:
        self.count = 0
        self.lanes: dict[int, Lane] = {}
        self.levels: list[int] = []

    def index_bytes(self) -> int:
        """About the memory that sealing does not free, without a visit to each batch."""
        batches = sum([len(lane.sealed) for lane in self.lanes.values()])
        return batches * SEALED_BATCH_BYTES + self.count * INDEX_ROW_BYTES

    def exceeds(self, total: int) -> bool:
        """Whether the messages take more bytes, apart from the bodies that are yet to be sealed."""
        total -= self.count * MESSAGE_BYTES
        for lane in self.lanes.values():
            for batch in lane.sealed:
                total -= batch.total
                if total < 0:
                    return True
        return total < 0

    def put(self, priority: int, batch: Batch) -> None:
        """Append a batch. Consecutive ids are merged, so equal contents give equal batches."""
        lane = self._lane(priority)
        batches = lane.batches
        self.count += len(batch.rows)
        if batches and (last := batches[-1]).first + len(last.rows) == batch.first:
            batches[-1] = Batch(last.first, last.at_us, last.rows + batch.rows)
        else:
            batches.append(batch)
            if len(batches) > LISTED_MAX and type(batches) is list:
                lane.batches = deque(batches)

    def put_sealed(self, priority: int, batch: SealedBatch) -> None:
        """Insert a batch from a snapshot, or one that was set aside."""
        lane = self._lane(priority)
        sealed = lane.sealed = lane.sealed or deque()
        if sealed and batch.first < sealed[-1].first:
            insort(sealed, batch, key=_first)
        else:
            sealed.append(batch)
        self.count += batch.count

    def take_sealed_if(self, test: Callable[[SealedBatch], bool]) -> tuple[int, SealedBatch] | None:
        """Remove the next batch if it is sealed and passes the test. Return its priority too."""
        level = self.levels[0]
        lane = self.lanes[level]
        if not lane.sealed or not test(lane.sealed[0]):
            return None
        batch = lane.sealed.popleft()
        self.count -= batch.count
        if not lane.batches and not lane.sealed:
            del self.lanes[level]
            self.levels.remove(level)
        return FIRST_PRIORITY - level, batch

    def find(self, message: int) -> Record | None:
        """Return a message as a record, and leave it here."""
        found = (lane.find(FIRST_PRIORITY - level, message) for level, lane in self.lanes.items())
        return next(filter(None, found), None)

    def lanes_above(self, after: int) -> list[Iterator[Record]]:
        """For each priority, the messages with higher ids, in the order of their ids."""
        lanes = self.lanes.items()
        return [lane.records_above(FIRST_PRIORITY - level, after) for level, lane in lanes]

    def remove(self, record: Record, usage: Usage) -> None:
        """Remove a message that `find` has returned."""
        lane = self.lanes[level := FIRST_PRIORITY - record.row.priority]
        lane.remove(record, usage)
        self.count -= 1
        if not lane.batches and not lane.sealed:
            del self.lanes[level]
            self.levels.remove(level)

    def _lane(self, priority: int) -> Lane:
        level = FIRST_PRIORITY - priority
        lane = self.lanes.get(level)
        if lane is None:
            lane = self.lanes[level] = Lane()
            insort(self.levels, level)
        return lane

    def seal(self, builder: FileBuilder, usage: Usage) -> None:
        """Seal messages until the file is full, lowest priority first: it is needed last."""
        for level in reversed(self.levels):
            lane = self.lanes[level]
            while lane.batches and not builder.full:
                lane.seal(builder, usage)

    @property
    def first_rank(self) -> int:
        """The rank of the message that is next; there must be one."""
        level = self.levels[0]
        return rank(FIRST_PRIORITY - level, self.lanes[level].first)

    def take(self, count: int, bytes_max: int, below: int | None = None) -> Taken:
        """Remove up to `count` messages from the next batch, with ranks under `below`, stopping
        once `bytes_max` is reached. There must be one."""
        level = self.levels[0]
        ids_below = UNLIMITED if below is None else below - (level << 64)
        return self._take(level, count, bytes_max, ids_below)

    def take_oldest(self, count: int, bytes_max: int, below: int) -> Taken:
        """As `take`, but the lowest ids of any priority, and only ids under `below`."""
        oldest = self._oldest_level()
        for level, lane in self.lanes.items():
            if level != oldest:
                below = min(below, lane.first)
        return self._take(oldest, count, bytes_max, below)

    def take_block(self, count: int, bytes_max: int, below: int) -> SealedBatch | None:
        """Remove a sealed batch without decoding it, if `take_oldest` would surely take it all."""
        if len(self.lanes) > 1:
            return None
        sealed = self.lanes[self.levels[0]].sealed
        if len(sealed) < 2 or sealed[1].first > below:
            return None
        if sealed[0].count > count or sealed[0].total >= bytes_max:
            return None
        self.count -= sealed[0].count
        return sealed.popleft()

    def _take(self, level: int, count: int, bytes_max: int, below: int) -> Taken:
        lane = self.lanes[level]
        if lane.sealed:
            whole = lane.sealed.popleft()
            batches, rest = whole.split(FIRST_PRIORITY - level, count, bytes_max, below)
            if rest is None:
                taken = Taken(batches, whole.count, whole.total, whole.memory)
            else:
                lane.sealed.appendleft(rest)
                freed = whole.memory - rest.memory
                taken = Taken(batches, whole.count - rest.count, whole.total - rest.total, freed)
        else:
            batch, total = lane.take(min(count, below - lane.first), bytes_max)
            taken = Taken([batch], len(batch.rows), total, None)
        self.count -= taken.number
        if not lane.batches and not lane.sealed:
            del self.lanes[level]
            self.levels.remove(level)
        return taken

    def _oldest_level(self) -> int:
        return min(self.levels, key=lambda level: self.lanes[level].first)

    def oldest(self) -> tuple[int, int]:
        """(id, real time of its put) of the message with the lowest id; there must be one."""
        lane = self.lanes[self._oldest_level()]
        return lane.first, (lane.sealed or lane.batches)[0].at_us

    def __iter__(self) -> Iterator[tuple[int, int, Row]]:
        """Yield (id, real time, row) in delivery order."""
        for level in self.levels:
            lane = self.lanes[level]
            for sealed in lane.sealed:
                for batch in sealed.split(
                    FIRST_PRIORITY - level, sealed.count, UNLIMITED, UNLIMITED
                )[0]:
                    for message, row in enumerate(batch.rows, batch.first):
                        yield message, batch.at_us, row
            start = lane.taken
            for batch in lane.batches:
                for place in range(start, len(batch.rows)):
                    yield batch.first + place, batch.at_us, batch.rows[place]
                start = 0

    def copy(self) -> list[tuple[int, list[SealedBatch], int, list[Batch]]]:
        """(level, sealed, taken, batches) of every lane, for a snapshot."""
        lanes = [(level, self.lanes[level]) for level in self.levels]
        return [(level, list(lane.sealed), lane.taken, list(lane.batches)) for level, lane in lanes]
