"""A sparse index of each group's entries in the WAL.

A point locates a run of entries, each written once, up to the next point. Overwriting an entry
replaces all points from its index on, so reads never return superseded entries. There is one point
per group and segment, per truncation, and per `SPACING_BYTES`.
"""

from __future__ import annotations

import threading
from bisect import bisect_left, bisect_right
from collections.abc import Sequence
from operator import attrgetter, itemgetter
from typing import NamedTuple

from ...protocols.records import DropRecord, EntryRecord, GroupId, Snapshot, SnapshotRecord
from .wal import Batch, LogRecord

SPACING_BYTES = 256 * 1024
ENTRY_BYTES = 32
"""The overhead counted per entry."""

POINTS_MAX = 4096
"""Points per group. Above this, optional points are thinned, then the oldest entries become
unreadable."""

_first = attrgetter("first")
_start = itemgetter(0)


class Point(NamedTuple):
    """The location of entry `first`: segment, batch offset, preceding CRC and position in the
    batch. A `fixed` point is needed for correctness; others only shorten scans."""

    first: int
    segment: int
    offset: int
    crc: int
    record: int
    fixed: bool


class Region(NamedTuple):
    """The entries [point.first, stop) of a group; `seed` and `end` are those of the segment."""

    point: Point
    stop: int
    seed: int
    end: int


class LogIndex:
    """Updated by the writer thread and read by others."""

    def __init__(self) -> None:
        self._lock = threading.Lock()
        self._groups: dict[GroupId, _Points] = {}
        self._segments: dict[int, tuple[int, int]] = {}
        self._oldest_group: GroupId = 0

    def note(self, batch: Batch) -> None:
        """Index a written batch."""
        with self._lock:
            for place, record in enumerate(batch.records):
                if isinstance(record, EntryRecord):
                    self._points(record.group).add(record, place, batch)
                elif isinstance(record, SnapshotRecord):
                    self._points(record.group).compact(record.snapshot.index)
                elif isinstance(record, DropRecord):
                    self._groups.pop(record.group, None)

    def extent(self, segment: int, seed: int, end: int) -> None:
        """The CRC of a segment's header, and where its batches end."""
        with self._lock:
            self._segments[segment] = seed, end

    def oldest(self) -> int | None:
        """The oldest segment that any group needs."""
        with self._lock:
            # A long log asks after every write, and the same group usually still needs all of it.
            first, points = next(iter(self._segments), None), self._groups.get(self._oldest_group)
            if points is not None and first is not None and points.needs() == first:
                return first
            needed = [(segment, g) for g, one in self._groups.items() if (segment := one.needs())]
        if not needed:
            return None
        oldest, self._oldest_group = min(needed)
        return oldest

    def needing(self, segment: int) -> list[GroupId]:
        """The groups that need this segment and none before it, in order."""
        with self._lock:
            return sorted(g for g, points in self._groups.items() if points.needs() == segment)

    def segment_of(self, group: GroupId, index: int) -> int | None:
        """The segment of an entry, if it can be read."""
        with self._lock:
            points = self._groups[group].from_(index) if group in self._groups else []
        return points[0].segment if points else None

    def forget(self, first: int) -> None:
        """Forget the segments before `first`."""
        with self._lock:
            for points in self._groups.values():
                points.forget(first)
            for segment in [number for number in self._segments if number < first]:
                del self._segments[segment]

    def regions(self, group: GroupId, first: int) -> list[Region]:
        """Where the entries from `first` on are; empty if it is not known where `first` is."""
        with self._lock:
            points = self._groups.get(group)
            found = points.from_(first) if points is not None else []
            if points is None or not found:
                return []
            stops = [point.first for point in found[1:]] + [points.last + 1]
            return [
                Region(point, stop, *self._segments[point.segment])
                for point, stop in zip(found, stops, strict=True)
            ]

    def __len__(self) -> int:
        """The number of points."""
        return sum(len(points.points) for points in self._groups.values())

    def _points(self, group: GroupId) -> _Points:
        points = self._groups.get(group)
        if points is None:
            points = self._groups[group] = _Points()
        return points


class _Points:
    """The points of one group, by index, which is also by place in the log. Entries before
    `readable` cannot be found any more."""

    def __init__(self) -> None:
        self.points: list[Point] = []
        self.last = 0
        self.compacted = 0
        self.readable = 0
        self._bytes = 0
        self._spacing = SPACING_BYTES

    def add(self, record: EntryRecord, place: int, batch: Batch) -> None:
        index, points = record.entry.index, self.points
        again = index <= self.last
        if again:
            del points[bisect_left(points, index, key=_first) :]
        fixed = again or not points or points[-1].segment != batch.segment
        if fixed or self._bytes >= self._spacing:
            points.append(Point(index, batch.segment, batch.offset, batch.crc, place, fixed))
            self._bytes = 0
            if len(points) > POINTS_MAX:
                self._thin()
        self._bytes += ENTRY_BYTES + len(record.entry.payload)
        self.last = index

    def compact(self, index: int) -> None:
        self.compacted = index
        if index > self.last:
            # The existing entries may be from another leader.
            self.points.clear()
            self.last = index

    def needs(self) -> int | None:
        if self.last <= self.compacted or not self.points:
            return None
        place = bisect_right(self.points, self.compacted + 1, key=_first) - 1
        return self.points[max(place, 0)].segment

    def forget(self, first: int) -> None:
        segments = [point.segment for point in self.points]
        del self.points[: bisect_left(segments, first)]

    def from_(self, first: int) -> list[Point]:
        place = bisect_right(self.points, first, key=_first) - 1
        if place < 0 or not self.readable <= first <= self.last:
            return []
        return self.points[place:]

    def _thin(self) -> None:
        self._spacing *= 2
        self.points = [point for place, point in enumerate(self.points) if point.fixed or place % 2]
        if len(self.points) > POINTS_MAX * 3 // 4:  # nearly all of them truncations
            half = len(self.points) // 2
            old, self.points = self.points[:half], self.points[half:]
            self.readable = self.points[0].first
            firsts = {point.segment: point for point in reversed(old)}
            self.points[:0] = sorted(firsts.values())


class Terms:
    """Tracks the terms of live entries to detect a conflicting snapshot (paper §7)."""

    def __init__(self) -> None:
        self._runs: dict[GroupId, list[tuple[int, int]]] = {}
        self._last: dict[GroupId, int] = {}
        self._compacted: dict[GroupId, int] = {}

    def admit(self, records: Sequence[LogRecord]) -> Sequence[LogRecord]:
        """Insert a DropRecord before each snapshot that conflicts with the log. Replay could not
        detect the conflict once earlier segments are deleted."""
        conflicts: list[tuple[int, GroupId]] = []
        for place, record in enumerate(records):
            if isinstance(record, EntryRecord):
                self._append(record.group, record.entry.index, record.entry.term)
            elif isinstance(record, SnapshotRecord):
                if self._conflicts(record.group, record.snapshot):
                    conflicts.append((place, record.group))
            elif isinstance(record, DropRecord):
                self._forget(record.group)
        if not conflicts:
            return records
        written = list(records)
        for place, group in reversed(conflicts):
            written.insert(place, DropRecord(group))
        return written

    def _append(self, group: GroupId, index: int, term: int) -> None:
        runs = self._runs.setdefault(group, [])
        if index <= self._last.get(group, 0):
            del runs[bisect_left(runs, (index, 0)) :]
        if not runs or runs[-1][1] != term:
            runs.append((index, term))
        self._last[group] = index

    def _conflicts(self, group: GroupId, snapshot: Snapshot) -> bool:
        runs, index = self._runs.setdefault(group, []), snapshot.index
        if index <= self._compacted.get(group, 0):
            return False  # not newer; replay detects an older one
        self._compacted[group] = index
        if index > self._last.get(group, 0):
            runs.clear()
            self._last[group] = index
            return False
        # Entries before the first known one were in a deleted segment and cannot conflict.
        place = bisect_right(runs, index, key=_start) - 1
        if place >= 0 and runs[place][1] != snapshot.term:
            runs.clear()
            self._last[group] = index
            return True
        del runs[: max(place, 0)]
        return False

    def _forget(self, group: GroupId) -> None:
        self._runs.pop(group, None)
        self._last.pop(group, None)
        self._compacted.pop(group, None)
