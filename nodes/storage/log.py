"""The write-ahead log (WAL), shared by all Raft groups of a node.

In "fsync" mode records are durable when `write` returns. In "relaxed" mode only changes of term,
vote or snapshot are synced, and a log that was not closed is `unclean`: its node must rejoin as a
learner. Nothing is written after a failed write or sync, unless it only lacked space: see `resume`.

Each segment starts with every group's state and snapshot record, so old segments can be deleted
once their entries are superseded. `pinning` names the groups that prevent this, `release` records
which segments are obsolete, and `remove_released` deletes them. After a burst, `shrink` starts a
small segment and lets all earlier ones go in the same way.
"""

from __future__ import annotations

from collections import Counter, deque
from collections.abc import Callable, Iterator, Sequence
from typing import Literal, NamedTuple, TypeAlias

import msgspec

from ...protocols.records import (
    DropRecord,
    Entry,
    EntryRecord,
    GroupId,
    GroupState,
    NodeId,
    Retained,
    Snapshot,
    SnapshotRecord,
    StateRecord,
)
from . import wal
from .disk import MIB, Disk, DiskError, DiskFull, disk_error
from .log_index import ENTRY_BYTES, LogIndex, Region, Terms
from .progress import Progress, silent
from .replay import Replay
from .segments import Segments, segment_name
from .wal_reader import read_batches, recover

Mode: TypeAlias = Literal["fsync", "relaxed"]


SEGMENTS_MAX = 4
"""Obsolete segments are deleted above this many, counting the preallocated one."""

GROWTH = 1.75
"""Freeing a segment may rewrite every snapshot. So it is not forced until the log has this many
times their size, which makes the cost proportional to the writes."""

RECORD_BYTES = 1024
"""The least that a record counts for there. A restart reads even obsolete records, and takes about
as long for one as for this much of a snapshot."""

RETAINED_SEGMENTS = 16
"""For followers, the log may grow to this many full segments plus twice its snapshots. A link that
is faster than the writes carries the snapshots before the log has grown by their size. If those
were already old, the follower may need the next ones too."""

SPARE_SEGMENTS = 3
"""It keeps nothing for them unless the disk has room for this many more, and for new snapshots."""

OVERSIZED = 8
"""A log is worth shrinking if it has this many times the size of a first segment, and twice that
of the snapshots that shrinking may rewrite."""


class Batch(NamedTuple):
    """Records ready to be written, and their encoding."""

    records: Sequence[wal.LogRecord]
    payload: bytes


class Log:
    """The WAL segments of one node.

    Segment sizes double from `first_segment_bytes` to `segment_bytes`, because each must be filled
    with zeros first. One thread calls `open`, `write` and `close`. `prepare`, `remove_released` and
    `read` may run in others.
    """

    def __init__(
        self,
        disk: Disk,
        *,
        node: NodeId,
        incarnation: int,
        segment_bytes: int = 64 * MIB,
        first_segment_bytes: int = 4 * MIB,
        mode: Mode = "fsync",
    ) -> None:
        if len(node.encode()) > 255:
            raise ValueError(f"node id {node!r} is longer than 255 bytes: choose a shorter one")
        self.node = node
        self.incarnation = incarnation
        self.mode = mode
        self.least_segment_bytes = min(first_segment_bytes, segment_bytes)
        self.fresh = False
        """True if `open` found no log."""
        self.unclean = False
        """True after `open` if acknowledged writes of a relaxed log may be missing."""
        self.torn_bytes = 0
        """How many bytes of a torn write `open` cut off."""
        self.short_of_room = False
        """While it is set, the log keeps only its current segment. Any thread may set it."""
        self.has_room_to_grow = True
        """Whether `GROWTH` applies. Any thread may set it."""
        self.stalled = False
        """True from a write that found no space until `resume` completes it."""
        self._unwritten: deque[tuple[Batch, bool, int]] = deque()
        self._framed: tuple[wal.Batch, int, bytes] | None = None
        """The first unwritten batch with its file position and bytes, once it has a place."""
        self.retained: Sequence[Retained] = ()
        """What followers need. Any thread may replace it."""
        self._retained_bytes = RETAINED_SEGMENTS * segment_bytes
        self._spare_bytes = SPARE_SEGMENTS * segment_bytes
        self._disk = disk
        self._segments = Segments(disk, segment_bytes, first_segment_bytes)
        self._states: dict[GroupId, StateRecord] = {}
        self._snapshots: dict[GroupId, SnapshotRecord] = {}
        self._snapshot_bytes = 0
        self._record_counts: Counter[int] = Counter()
        """By segment."""
        self._terms = Terms()
        self._index = LogIndex()
        self._segment: wal.Segment | None = None
        self._error: DiskError | None = None
        self._oversized_bytes = OVERSIZED * first_segment_bytes
        self._shrunk_to = 0
        """The segment that the last `shrink` started."""
        self._unchanged_until = 0
        """Below this `written_bytes`, the log holds about what the last `shrink` left."""
        self._shrunk_twice = False
        """That `shrink` found it unchanged too, so a third would only rewrite the same entries."""
        self.written_bytes = 0

    def open(self, progress: Progress = silent) -> dict[GroupId, GroupState]:
        """Replay the log and truncate a torn write.

        Raises `CorruptLog`, `ForeignLog`, `DiskFailed`, `DiskFull`, `PermissionError`.
        """
        try:
            return self._open(progress)
        except PermissionError:
            raise  # nothing is wrong with the disk
        except OSError as error:
            self._error = disk_error("opening the log", error)
            raise self._error from error

    def _open(self, progress: Progress) -> dict[GroupId, GroupState]:
        replay, done = Replay(), 0

        def take(batch: wal.Batch) -> None:
            nonlocal done
            replay.take(batch)
            self._terms.admit(batch.records)
            self._track(batch)
            # The sizes of later segments are not known yet, so each counts the same.
            reached = (batch.segment - numbers[0]) * MIB + batch.offset * MIB // sizes[
                batch.segment
            ]
            advance(reached - done)
            done = reached

        def read(number: int) -> bytes:
            data = self._disk.read(segment_name(number))
            sizes[number] = len(data)
            return data

        numbers, sizes = self._segments.numbers(), dict[int, int]()
        advance = progress("reading the log", len(numbers) * MIB)
        for number in numbers[-2:]:
            # The page cache may hold data from a failed write or sync.
            self._disk.refresh(segment_name(number))
        found = recover(numbers, read, take)
        self._segment = found.segment
        if found.segment is not None:
            self._check_owner(found.segment.header)
        groups = replay.groups()
        if found.blank is not None:
            self._disk.remove(segment_name(found.blank))
            del sizes[found.blank]
        self.fresh = found.segment is None
        start, self.torn_bytes = found.torn
        if found.segment is None:
            self._roll(0)
            return groups
        name = segment_name(found.segment.header.number)
        if self.torn_bytes:
            self._disk.write(name, start, bytes(self.torn_bytes))
            self._segments.sync(found.segment.header.number)
        if found.unsealed is not None:
            self._seal(found.unsealed)
        for number, (seed, end) in found.extents.items():
            self._index.extent(number, seed, end)
        self._segments.begin(sizes, found.segment)
        self._release_before(found.released)
        self.remove_released()
        self.unclean = found.segment.relaxed
        return groups

    def trust(self) -> None:
        """Mark an unclean log as complete."""
        self._append(self.encode(()), sync=True, kind=wal.CLOSED)
        self.unclean = False

    def _check_owner(self, header: wal.Header) -> None:
        if (header.node, header.incarnation) != (self.node, self.incarnation):
            raise wal.ForeignLog(
                f"the log is that of node {header.node!r}, incarnation {header.incarnation}, not "
                f"of {self.node!r}, incarnation {self.incarnation}: give every node a data "
                "directory of its own and do not copy one"
            )

    def encode(self, records: Sequence[wal.LogRecord]) -> Batch:
        """Encode records for one `write`."""
        return Batch(records, wal.encode_records(records))

    def write(self, batch: Batch) -> None:
        """Write a batch and, by the mode, sync it. Blocks. Raises `DiskFull` or `DiskFailed`;
        from then on every call raises the same, until a stalled log is resumed."""
        if self._error is not None:
            raise self._error
        records = self._terms.admit(batch.records)
        if records is not batch.records:
            batch = self.encode(records)
        sync = self.mode == "fsync" or self._must_sync(records)
        if not sync and self._segment is not None and not self._segment.relaxed:
            self._unwritten.append((self.encode(()), True, wal.RELAXED))
        self._append(batch, sync)

    def _append(self, batch: Batch, sync: bool, kind: int = wal.RECORDS) -> None:
        if self._error is not None:
            raise self._error
        self._unwritten.append((batch, sync, kind))
        self._flush()

    def resume(self) -> None:
        """Complete the write that stalled the log. Raises like `write`."""
        assert self.stalled
        self._error = None
        self._flush()
        self.stalled = False

    def _flush(self) -> None:
        try:
            while self._unwritten:
                self._write_batch(*self._unwritten[0])
                self._unwritten.popleft()
        except OSError as error:
            self._error, self.stalled = disk_error("writing the log", error), False
            raise self._error from error

    def _write_batch(self, batch: Batch, sync: bool, kind: int) -> None:
        # Framing advances the CRC chain, so a retry must write the same bytes at the same place.
        if self._framed is None:
            segment, batch = self._place(batch)
            placed = wal.Batch(segment.header.number, segment.offset, segment.crc, batch.records)
            self._framed = (placed, *segment.append(kind, len(batch.records), batch.payload))
        placed, where, data = self._framed
        self._repeatable(lambda: self._disk.write(segment_name(placed.segment), where, data))
        self._framed = None
        self.written_bytes += len(data)
        if sync:
            self._segments.sync(placed.segment)
        assert self._segment is not None
        self._index.extent(placed.segment, self._segment.seed, self._segment.offset)
        self._track(placed)

    def _repeatable(self, step: Callable[[], None]) -> None:
        """Run a step that is safe to repeat, and stall the log if it finds no space."""
        try:
            step()
        except OSError as error:
            self._error = disk_error("writing the log", error)
            self.stalled = isinstance(self._error, DiskFull)
            raise self._error from error

    def _place(self, batch: Batch) -> tuple[wal.Segment, Batch]:
        """Choose the segment for a batch. A segment's first batch also gets the group states."""
        segment = self._segment
        if segment is None:
            raise RuntimeError("the log is not open: call open() first")
        if segment.empty or not segment.fits(len(batch.payload)):
            if self._states or self._snapshots:
                snapshots = self._snapshots.values()
                batch = self.encode([*self._states.values(), *snapshots, *batch.records])
            if not segment.fits(len(batch.payload)):
                segment = self._roll(len(batch.payload))
        return segment, batch

    def _roll(self, payload: int) -> wal.Segment:
        """Start a segment with room for `payload` bytes."""
        last = self._segment
        if last is not None:
            self._repeatable(lambda: self._segments.allocate(last.header.number + 1, payload))
            # In relaxed mode only the last segment may be incomplete.
            self._segments.sync(last.header.number)
        self._segment = self._segments.roll(self.node, self.incarnation, last, payload)
        if last is not None:
            self._seal(last)
        return self._segment

    def _seal(self, segment: wal.Segment) -> None:
        """Record that a next segment exists, so that its loss is detected."""
        seal = segment.seal()
        if seal is not None:
            self._disk.write(segment_name(segment.header.number), *seal)
            self._segments.sync(segment.header.number)

    @property
    def wants_segment(self) -> bool:
        """True if it is time to call `prepare`: the segment is half full and no next one made."""
        return self._segments.wants_next

    def prepare(self) -> None:
        """Preallocate the next segment. Raises `DiskFailed`, or `DiskFull` with the remaining room,
        which can still be written."""
        self._segments.prepare()

    @property
    def oldest(self) -> int:
        """The number of the oldest segment."""
        return self._segments.first

    def pinning(self) -> list[GroupId]:
        """The groups that keep an overlong log from dropping its oldest segment. Each must take a
        snapshot or rewrite its live entries in one batch."""
        if self._segments.first >= self._first_wanted() or self._is_within_growth():
            return []
        return self._index.needing(self._segments.first)

    def _is_within_growth(self) -> bool:
        if self.short_of_room or self.shrinking or not self.has_room_to_grow:
            return False
        size = max(self._segments.bytes, RECORD_BYTES * self._record_counts.total())
        return size <= GROWTH * self._snapshot_bytes

    def _first_wanted(self) -> int:
        if self.short_of_room and self._segment is not None:
            return self._segment.header.number
        return max(self._shrunk_to, self._segments.first + self._segments.count - SEGMENTS_MAX)

    @property
    def shrinking(self) -> bool:
        return self._segments.first < self._shrunk_to

    @property
    def oversized(self) -> bool:
        """True if `shrink` is worthwhile once there is little to write."""
        size = self._segments.bytes
        if size <= self._oversized_bytes or self.shrinking:
            return False
        if self._shrunk_twice and self.written_bytes < self._unchanged_until:
            return False
        return size > 2 * self._snapshot_bytes

    def shrink(self) -> None:
        """Start a segment of the first size, unless there is no room for it. Runs in the writer
        thread, like `write`. Raises `DiskFailed`."""
        if self._error is not None or self._segment is None:
            return
        try:
            self._segments.start_small()
            try:
                self._segments.allocate(self._segment.header.number + 1, 0)
            except OSError as error:
                if isinstance(disk_error("", error), DiskFull):
                    return
                raise
            self._shrunk_to = self._roll(0).header.number
            self._shrunk_twice = self.written_bytes < self._unchanged_until
        except OSError as error:
            self._error = disk_error("writing the log", error)
            raise self._error from error

    def release(self) -> bool:
        """Record which segments are obsolete. Runs in the writer thread. Returns True if
        `remove_released` has work."""
        segments, segment = self._segments, self._segment
        if segment is not None and segments.first < self._first_wanted():
            needed = self._index.oldest() or segment.header.number
            first = min(needed, self._first_wanted())
            if first > segments.released:
                first = min([first, *self._retained_segments()])
            if first > segments.released:
                record = wal.Released(first)
                self._append(self.encode([record]), sync=True)
                if segments.released < self._shrunk_to:
                    self._unchanged_until = self.written_bytes + self._oversized_bytes // OVERSIZED
                self._release_before(first)
        return segments.first < segments.released

    def _release_before(self, first: int) -> None:
        for number in range(self._segments.first, first):
            del self._record_counts[number]
        self._segments.release(first)

    def _retained_segments(self) -> Iterator[int]:
        if self.retained and self._may_grow():
            for retained in self.retained:
                if segment := self._index.segment_of(retained.group, retained.index + 1):
                    yield segment

    def _may_grow(self) -> bool:
        snapshot_bytes = self._snapshot_bytes
        if self._segments.bytes > self._retained_bytes + 2 * snapshot_bytes:
            return False
        return self._disk.has_room(self._spare_bytes + snapshot_bytes)

    def remove_released(self) -> None:
        """Delete obsolete segments, oldest first. Raises `DiskFailed`."""
        self._index.forget(self._segments.released)
        self._segments.remove_released()

    def snapshot(self, group: GroupId) -> Snapshot | None:
        """The group's snapshot according to the log on disk."""
        record = self._snapshots.get(group)
        return record.snapshot if record is not None else None

    def snapshots(self) -> list[SnapshotRecord]:
        """Those of all groups."""
        return list(self._snapshots.values())

    @property
    def stored_bytes(self) -> int:
        return self._segments.bytes

    def sync(self) -> None:
        """Make durable what a relaxed log has written. Any thread may call it. Raises OSError."""
        segment = self._segment
        if self.mode == "relaxed" and segment is not None:
            self._segments.sync(segment.header.number)

    def read(self, group: GroupId, first: int, bytes_max: int) -> list[Entry]:
        """Read committed entries from `first`, up to `bytes_max` but at least one. Returns none if
        they were compacted. Raises `CorruptLog` or `DiskFailed`."""
        entries: list[Entry] = []
        size = 0
        try:
            for region in self._index.regions(group, first):
                for entry in self._scan(group, region):
                    if entry.index < first:
                        continue
                    size += ENTRY_BYTES + len(entry.payload)
                    if entries and size > bytes_max:
                        return entries
                    entries.append(entry)
        except FileNotFoundError:
            pass  # the segment was removed meanwhile
        except OSError as error:
            raise disk_error("reading the log", error) from error
        return entries

    def _scan(self, group: GroupId, region: Region) -> Iterator[Entry]:
        point, next_index = region.point, region.point.first
        name, skipped = segment_name(point.segment), point.record
        for records in read_batches(
            lambda position, size: self._disk.read_at(name, position, size),
            point.segment,
            region.seed,
            (point.offset, point.crc),
            region.end,
        ):
            for record in records[skipped:]:
                if isinstance(record, EntryRecord) and record.group == group:
                    if record.entry.index != next_index:
                        raise wal.CorruptLog(point.segment, 0, "an entry is not where it was")
                    yield record.entry
                    next_index += 1
                    if next_index == region.stop:
                        return
            skipped = 0

    def close(self) -> None:
        """End the log. A relaxed one is synced and marked as closed, if it was opened clean."""
        if self._segment is None or self._error is not None:
            return
        if self._segment.relaxed and not self.unclean:
            self._append(self.encode(()), sync=True, kind=wal.CLOSED)
        self._segment = None

    def _must_sync(self, records: Sequence[wal.LogRecord]) -> bool:
        for record in records:
            if isinstance(record, StateRecord):
                known = self._states.get(record.group)
                if known is None or _ballot(known) != _ballot(record):
                    return True
            elif isinstance(record, SnapshotRecord | DropRecord):
                return True  # these records permit deleting files
        return False

    def _track(self, batch: wal.Batch) -> None:
        self._record_counts[batch.segment] += len(batch.records)
        for record in batch.records:
            if isinstance(record, StateRecord):
                self._states[record.group] = record
            elif isinstance(record, SnapshotRecord):
                if self._snapshots.get(record.group) != record:
                    self._unchanged_until = 0
                self._snapshots[record.group] = record
                self._sum_snapshots()
            elif isinstance(record, DropRecord):
                self._unchanged_until = 0
                self._snapshots.pop(record.group, None)
                self._sum_snapshots()
                state = self._states.get(record.group)
                if state is not None:
                    self._states[record.group] = msgspec.structs.replace(state, commit=0)
        self._index.note(batch)

    def _sum_snapshots(self) -> None:
        self._snapshot_bytes = sum(record.snapshot.size for record in self._snapshots.values())


def _ballot(record: StateRecord) -> tuple[int, NodeId, int]:
    """The fields that must always be synced."""
    return record.term, record.vote, record.floor
