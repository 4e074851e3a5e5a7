"""Creates and deletes WAL segment files.

A segment is fully allocated before its header is written, and the header is durable before the
first batch. Deletion goes oldest first, so segment numbers have no gaps.
"""

from __future__ import annotations

import errno
import threading

from ...protocols.records import NodeId
from . import wal
from .disk import Disk, DiskFull, disk_error

LAST_RESORT_DIVISOR = 64
"""A write that has no room for a segment of the first size gets this part of one."""

TIGHT_SEGMENTS = 8
"""A disk is tight if its free space and the reserve hold fewer segments of the first size. Segments
then do not grow, or they would take the room that lets a full node resume."""


def segment_name(number: int) -> str:
    return f"{number:04d}.wal"


def segment_number(name: str) -> int:
    """The number of a segment, from the name of its file; raises `ForeignLog`."""
    stem = name.removesuffix(".wal")
    if not stem.isdecimal() or segment_name(int(stem)) != name:
        raise wal.ForeignLog(f"{name!r} is not a segment of a log: move it out of the directory")
    return int(stem)


class Segments:
    """`first` is the oldest existing segment, `released` the oldest one still needed."""

    def __init__(self, disk: Disk, segment_bytes: int, first_segment_bytes: int) -> None:
        self.first = 1
        self.released = 1
        self._disk = disk
        self._segment_bytes = segment_bytes
        self._first_segment_bytes = min(first_segment_bytes, segment_bytes)
        self._segment: wal.Segment | None = None
        self._making = threading.Lock()
        self._made: tuple[int, int] | None = None
        self._sizes: dict[int, int] = {}
        self._smallest = 1
        """The segment from which sizes double."""

    def numbers(self) -> list[int]:
        """The segments on the disk, sorted."""
        return sorted(segment_number(n) for n in self._disk.names() if n.endswith(".wal"))

    def begin(self, sizes: dict[int, int], segment: wal.Segment) -> None:
        """Set the sizes of the segments and the current one after opening the log."""
        self.first, self._sizes, self._segment = min(sizes), sizes, segment
        doublings = (segment.header.size // self._first_segment_bytes).bit_length() - 1
        self._smallest = segment.header.number - max(0, doublings)

    @property
    def bytes(self) -> int:
        """The size of all segments, including the preallocated one."""
        return sum(self._sizes.copy().values())  # other threads change it

    def start_small(self) -> None:
        """Give the next segment the first size. Raises OSError."""
        assert self._segment is not None
        with self._making:
            made, self._made = self._made, None
            self._smallest = self._segment.header.number + 1
            if made is not None:
                self._remove(made[0])

    def _remove(self, number: int) -> None:
        self._disk.remove(segment_name(number))
        self._sizes.pop(number, None)

    @property
    def count(self) -> int:
        """The number of segments, including the preallocated one."""
        if self._segment is None:
            return 0
        return self._segment.header.number - self.first + 1 + (self._made is not None)

    @property
    def wants_next(self) -> bool:
        """True if the segment is half full and no next one made."""
        return self._segment is not None and self._segment.used >= 0.5 and self._made is None

    def roll(
        self, node: NodeId, incarnation: int, last: wal.Segment | None, payload: int
    ) -> wal.Segment:
        """Start the segment after `last`, with room for `payload` bytes."""
        number = last.header.number + 1 if last else 1
        with self._making:
            size = self._make(number, payload)
            header = wal.Header(
                node,
                incarnation,
                number,
                size,
                chained=last.crc if last else 0,
                relaxed=last.relaxed if last else False,
            )
            sector = wal.encode_header(header)
            self._disk.write(segment_name(number), 0, sector)
            self.sync(number)
            self._segment = wal.Segment(*wal.decode_header(number, sector))
        return self._segment

    def allocate(self, number: int, payload: int) -> None:
        """Create the file that `roll` needs. A failure leaves the log as it was."""
        with self._making:
            self._made = (number, self._make(number, payload))

    def _make(self, number: int, payload: int) -> int:
        """Create the segment's file unless it was preallocated, and return its size."""
        least = wal.size_for(payload)
        made, self._made = self._made, None
        if made is not None:
            if made[1] >= least:
                return made[1]
            self._remove(number)
        return self._create(number, least, urgent=payload > 0)

    def _create(self, number: int, least: int = 0, *, urgent: bool = False) -> int:
        """Create a segment's file, a small one if space is short, and return its size. It is
        `urgent` if a write waits for it."""
        first = self._size(self._smallest)
        sizes = [self._size(number), first]
        if self._is_tight() or not self._disk.has_room(2 * sizes[0] + first):
            del sizes[0]  # Snapshots need room too, or no segment is ever released.
        if urgent:
            sizes += [first // LAST_RESORT_DIVISOR // wal.SECTOR * wal.SECTOR, least]
        *larger, size = dict.fromkeys(max(least, size) for size in sizes)
        for attempt in larger:
            try:
                return self._create_exactly(number, attempt)
            except OSError as error:
                if not isinstance(disk_error("", error), DiskFull):
                    raise
        return self._create_exactly(number, size)

    def _is_tight(self) -> bool:
        size = TIGHT_SEGMENTS * self._first_segment_bytes
        return not self._disk.has_room(max(0, size - self._disk.reserved_bytes()))

    def _create_exactly(self, number: int, size: int) -> int:
        self._disk.create(segment_name(number), size)
        self._sizes[number] = size
        return size

    def _size(self, number: int) -> int:
        doubled = self._first_segment_bytes << min(number - self._smallest, 40)
        return -(-min(doubled, self._segment_bytes) // wal.SECTOR) * wal.SECTOR

    def prepare(self) -> None:
        """Preallocate the next segment; see `Log.prepare`."""
        with self._making:
            segment = self._segment
            if segment is None or not self.wants_next:
                return  # a write was quicker
            number = segment.header.number + 1
            try:
                self._made = (number, self._create(number))
            except OSError as error:
                failure = disk_error("making a segment of the log", error)
                if isinstance(failure, DiskFull):
                    failure.room = segment.header.size - wal.position(segment.offset)
                raise failure from error

    def sync(self, number: int) -> None:
        """Sync a segment. ENOSPC here means written data was lost, so it is reported as EIO."""
        try:
            self._disk.sync(segment_name(number))
        except OSError as error:
            raise OSError(errno.EIO, error.strerror) from error

    def release(self, first: int) -> None:
        """The log says that the segments before `first` are no longer needed."""
        self.released = max(self.released, first)

    def remove_released(self) -> None:
        """Remove what is no longer needed, oldest first. Raises `DiskFailed`."""
        try:
            while self.first < self.released:
                self._remove(self.first)
                self.first += 1
        except OSError as error:
            raise disk_error("removing a segment of the log", error) from error
