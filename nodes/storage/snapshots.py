"""Snapshot files, named `<group>-<index>-<term>-<size>-<digest>.snapshot`.

A file gets its name only when it is durable (Ongaro's thesis §5.1). Each group keeps its last two
snapshots and the one the log refers to, unless its state has shrunk a lot. If the one that the log
refers to is missing or damaged, the node stops.
"""

from __future__ import annotations

import contextlib
import hashlib
from collections.abc import Iterator, Mapping, Sequence
from typing import NamedTuple

from ...protocols.records import GroupId, Retained, Snapshot
from ...protocols.replica.replica import Replica
from ...protocols.replica.restoring import restore
from ...protocols.replica.snapshot import DamagedSnapshot, UnknownFormat
from .disk import MIB, Disk, disk_error
from .progress import Advance
from .room import require_room
from .wal import CorruptLog, ForeignLog

BLOCK_BYTES = 256 * 1024
SYNC_BYTES = 4 << 20
"""Bytes between syncs. One large sync would stall the WAL."""

KEPT = 2
DIGEST_BYTES = 16
_SUFFIX, _UNFINISHED = ".snapshot", ".unfinished"


class CorruptSnapshot(CorruptLog):
    """The snapshot that the log refers to is missing or damaged."""

    def __init__(self, group: GroupId, snapshot: Snapshot, reason: str) -> None:
        Exception.__init__(
            self,
            f"the snapshot {file_name(group, snapshot)!r} of group {group} {reason}. This node must"
            " not vote without it: move its data directory away and start it with an empty one; it"
            " then joins as a learner and copies what it needs from its peers",
        )
        self.segment = self.offset = 0
        self.reason = reason


class GroupSnapshot(NamedTuple):
    """A snapshot and its group."""

    group: GroupId
    snapshot: Snapshot


def file_name(group: GroupId, snapshot: Snapshot) -> str:
    parts = (group, snapshot.index, snapshot.term, snapshot.size, snapshot.digest.hex())
    return "-".join(map(str, parts)) + _SUFFIX


def parse_name(name: str) -> GroupSnapshot | None:
    """Parse a snapshot's file name. Returns None for other files."""
    try:
        group, index, term, size, digest = name.removesuffix(_SUFFIX).split("-")
        snapshot = Snapshot(int(index), int(term), int(size), bytes.fromhex(digest))
        kept = GroupSnapshot(int(group), snapshot)
    except ValueError:
        return None
    return kept if file_name(*kept) == name else None


def new_digest() -> hashlib.blake2b:
    """The hash of a snapshot's stream: BLAKE2b-128."""
    return hashlib.blake2b(digest_size=DIGEST_BYTES)


class SnapshotStore:
    """The files. Every call blocks; `OSError` passes through."""

    def __init__(self, disk: Disk) -> None:
        self._disk = disk
        self._unfinished = 0
        self._retained: Sequence[Retained] = ()
        self._obsolete: dict[GroupSnapshot, None] = {}
        """The files that exist only because they are retained."""
        self._verified: dict[str, None] = {}
        self._last_finished: dict[GroupId, Snapshot] = {}

    def clean(self, named: Mapping[GroupId, Snapshot]) -> None:
        """At startup, delete everything but each group's current and previous snapshot. Raises
        `CorruptSnapshot` if a current one is missing."""
        kept = self._kept()
        for group, snapshot in named.items():
            if GroupSnapshot(group, snapshot) not in kept:
                raise CorruptSnapshot(group, snapshot, "is missing")
        for name in self._disk.names():
            if name.endswith(_UNFINISHED):
                self._disk.remove(name)
        for group in sorted({each.group for each in kept}):
            last = named.get(group)
            own = [each.snapshot for each in kept if each.group == group]
            usable = [s for s in own if last is not None and s.index <= last.index]
            if last is not None:  # a crash may have come before `drop_older`
                usable = [s for s in usable if s.size <= max(MIB, 2 * last.size)]
            self._remove(group, [s for s in own if s != last and s not in usable[-KEPT:]])

    def new_name(self, group: GroupId) -> str:
        """A name for the file of a snapshot that is being written."""
        self._unfinished += 1
        return f"{group}-{self._unfinished}{_UNFINISHED}"

    def begin(self, name: str) -> None:
        """Create the temporary file."""
        self._disk.create(name, 0)

    def append(self, name: str, block: bytes, sync: bool, written: int = 0) -> None:
        require_room(self._disk, len(block), written)
        self._disk.append(name, block)
        if sync:
            self._disk.sync(name)

    def probe(self, size: int) -> None:
        """Raise OSError unless a file of this size fits."""
        name = f"probe{_UNFINISHED}"
        require_room(self._disk, size)
        self._disk.create(name, size)
        self._disk.remove(name)

    def abandon(self, name: str) -> None:
        """Delete a temporary file if it exists."""
        with contextlib.suppress(FileNotFoundError):
            self._disk.remove(name)

    def finish(self, name: str, group: GroupId, snapshot: Snapshot, named: Snapshot | None) -> None:
        """Sync and rename the file, then delete old snapshots except `named`, which the log on disk
        still refers to."""
        self._disk.sync(name)
        self._disk.rename(name, file_name(group, snapshot))
        self._last_finished[group] = snapshot
        own = [each.snapshot for each in self._kept() if each.group == group]
        # A recreated replica's snapshot may be older than those of the dropped one.
        self._remove(group, [old for old in own[:-KEPT] if old not in (named, snapshot)])

    def read(self, group: GroupId, snapshot: Snapshot, offset: int, bytes_max: int) -> bytes:
        """Read part of a snapshot; empty if it is deleted or shorter. The whole file is verified at
        offset 0 and on first use, so damage never spreads. Raises `CorruptSnapshot`."""
        name = file_name(group, snapshot)
        if (not offset or name not in self._verified) and self._read(name, 0, 1):
            for _ in self.open(group, snapshot):
                pass
        return self._read(name, offset, bytes_max)

    def _read(self, name: str, offset: int, bytes_max: int = BLOCK_BYTES) -> bytes:
        try:
            return self._disk.read_at(name, offset, bytes_max)
        except FileNotFoundError:
            return b""

    def open(self, group: GroupId, snapshot: Snapshot) -> Iterator[bytes]:
        """Yield a snapshot's blocks. May raise `CorruptSnapshot` after the last one, in which case
        the caller must discard them all."""
        name, digest, size = file_name(group, snapshot), new_digest(), 0
        self._verified.pop(name, None)
        while block := self._read(name, size):
            digest.update(block)
            size += len(block)
            yield block
        if size != snapshot.size:
            raise CorruptSnapshot(group, snapshot, f"has {size} of {snapshot.size} bytes")
        if digest.digest() != snapshot.digest:
            raise CorruptSnapshot(group, snapshot, "has another digest than its name says")
        self._verified[name] = None

    def restore(
        self, replica: Replica, snapshot: Snapshot, advance: Advance = lambda size: None
    ) -> None:
        """Load a snapshot into an empty replica. Raises `CorruptSnapshot` or `DiskFailed`."""

        def blocks() -> Iterator[bytes]:
            for block in self.open(replica.group, snapshot):
                yield block
                advance(len(block))

        try:
            restore(replica, blocks())
        except UnknownFormat as error:
            raise ForeignLog(f"{file_name(replica.group, snapshot)}: {error}") from error
        except DamagedSnapshot as damage:  # decoding may fail before the digest is checked
            raise CorruptSnapshot(replica.group, snapshot, f"is damaged: {damage}") from damage
        except OSError as error:
            raise disk_error("reading a snapshot", error) from error

    def drop(self, group: GroupId) -> None:
        """Remove all snapshots of a group."""
        self._remove(group, [each.snapshot for each in self._kept() if each.group == group])

    def retain(self, retained: Sequence[Retained]) -> None:
        """Put off the removal of these snapshots, and carry out that of any others."""
        self._retained = retained
        obsolete = self._obsolete
        self._obsolete = {}
        for group, snapshot in obsolete:
            self._remove(group, [snapshot])

    def drop_older(self, group: GroupId, snapshot: Snapshot) -> None:
        """The last file stays even so. It may be that of a recreated replica, whose record waits
        in a stalled log."""
        last = self._last_finished.get(group)
        own = [each.snapshot for each in self._kept() if each.group == group]
        self._remove(group, [old for old in own if old.index < snapshot.index and old != last])

    def stored_bytes(self) -> int:
        return sum(each.snapshot.size for each in self._kept())

    def _kept(self) -> list[GroupSnapshot]:
        """The snapshots there are, by group and age."""
        found = [parse_name(name) for name in self._disk.names()]
        return sorted(
            (kept for kept in found if kept is not None),
            key=lambda kept: (kept.group, kept.snapshot.index, kept.snapshot.term),
        )

    def _remove(self, group: GroupId, snapshots: list[Snapshot]) -> None:
        for snapshot in snapshots:
            if Retained(group, snapshot.index) in self._retained:
                self._obsolete[GroupSnapshot(group, snapshot)] = None
                continue
            self._verified.pop(file_name(group, snapshot), None)
            self._disk.remove(file_name(group, snapshot))
