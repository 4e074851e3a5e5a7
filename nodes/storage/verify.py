"""Offline, read-only verification of logs, snapshots and backups.

These check the files; `dry_run.py` checks that a node accepts a whole directory. A log in use is
refused because it changes while being read.
"""

from __future__ import annotations

import contextlib
import fcntl
import os
from collections import Counter
from collections.abc import Iterable, Iterator
from itertools import groupby
from operator import itemgetter
from pathlib import Path
from typing import Any, BinaryIO, NamedTuple

import msgpack  # type: ignore[import-untyped]
import msgspec

from ...protocols.plugin import CONTROL
from ...protocols.records import (
    CONFIGURATION,
    Configuration,
    EntryRecord,
    GroupId,
    GroupState,
    Snapshot,
)
from ...protocols.replica.body_files import BackupPiece
from ...protocols.replica.snapshot import (
    BODIES,
    HEADER,
    DamagedSnapshot,
    Header,
    Reader,
    UnknownFormat,
)
from ..plugins import uses_external_store
from . import backup, wal
from .progress import Progress, silent
from .replay import Replay
from .saved_bodies import PieceJoiner
from .segments import segment_name, segment_number
from .snapshots import BLOCK_BYTES, CorruptSnapshot, file_name, new_digest, parse_name
from .wal_reader import recover

LOG, SNAPSHOTS, LOCK = "log", "snapshots", "lock"


class InUse(Exception):
    """A node has the log open. `pid` is its id, 0 if it is not known."""

    def __init__(self, log: Path, pid: int) -> None:
        super().__init__(f"{log} is in use by process {pid or '?'}: stop that node, or use a copy")
        self.pid = pid


class NoSuchLog(Exception):
    """The directory holds no log."""


class SegmentReport(NamedTuple):
    """A segment: the size of its file, how much of it is used, and what is in it."""

    name: str
    size: int
    used: int
    batches: int
    records: int
    entries: int


class LogReport(NamedTuple):
    """A valid log. `torn_bytes` of an unacknowledged write are truncated at the next start."""

    segments: list[SegmentReport]
    groups: dict[GroupId, GroupState]
    torn_bytes: int
    released: int

    def as_json(self) -> dict[str, Any]:
        groups = {str(number): _group_as_json(state) for number, state in self.groups.items()}
        return {
            "segments": [segment._asdict() for segment in self.segments],
            "groups": groups,
            "torn_bytes": self.torn_bytes,
            "released_before": self.released,
        }


class SnapshotReport(NamedTuple):
    """A valid snapshot. `sections` gives the bytes per plugin. `named` is False if the file was
    renamed. Only the snapshots in a backup contain body files."""

    header: Header
    size: int
    digest: str
    sections: dict[str, int]
    members: list[str]
    named: bool = True
    body_files: int = 0
    body_bytes: int = 0

    def as_json(self) -> dict[str, Any]:
        header = msgspec.to_builtins(msgspec.structs.asdict(self.header))
        del header["configuration"], header["clock_mark"], header["fingerprints"]
        rest = self._asdict()
        del rest["header"]
        return {**header, **rest}


class BackupReport(NamedTuple):
    """A valid backup and the snapshot of each group. `ends` has each group's last index, with the
    entries after its snapshot. `configuration` is group 0's at that index."""

    size: int
    digest: str
    groups: list[SnapshotReport]
    ends: list[int]
    has_cut: bool
    configuration: Configuration

    @property
    def entries(self) -> int:
        """How many follow the snapshots."""
        return sum(self.ends) - sum(group.header.index for group in self.groups)

    @property
    def external(self) -> bool:
        """True if cache values were in an external store and so are not in the backup."""
        return uses_external_store(self.configuration)

    @property
    def body_files(self) -> int:
        return sum(group.body_files for group in self.groups)

    @property
    def body_bytes(self) -> int:
        return sum(group.body_bytes for group in self.groups)

    def as_json(self) -> dict[str, Any]:
        return {
            "cluster": f"{self.configuration.cluster:016x}",
            "size": self.size,
            "digest": self.digest,
            "body_files": self.body_files,
            "body_bytes": self.body_bytes,
            "cut": self.ends if self.has_cut else None,
            "groups": [found.as_json() for found in self.groups],
        }


def verify_log(directory: Path) -> LogReport:
    """Read the log in a node's data directory, or in the directory given, and the snapshots that it
    names. Raises `CorruptLog`, `ForeignLog`, `UnknownFormat`, `InUse`, `NoSuchLog`, OSError."""
    log = directory / LOG if (directory / LOG).is_dir() else directory
    names = sorted(path.name for path in log.iterdir() if path.suffix == ".wal")
    if not names:
        raise NoSuchLog(f"{log} holds no log: give the data directory of a node")
    replay, batches, records = Replay(), Counter[int](), Counter[int]()
    entries = Counter[int]()

    def take(batch: wal.Batch) -> None:
        replay.take(batch)
        batches[batch.segment] += 1
        records[batch.segment] += len(batch.records)
        entries[batch.segment] += sum(isinstance(record, EntryRecord) for record in batch.records)

    numbers = sorted(map(segment_number, names))
    with read_lock(log):
        found = recover(numbers, lambda number: (log / segment_name(number)).read_bytes(), take)
    groups = replay.groups()
    segments = [
        SegmentReport(
            segment_name(number),
            (log / segment_name(number)).stat().st_size,
            wal.position(found.extents[number][1]) if number in found.extents else 0,
            batches[number],
            records[number],
            entries[number],
        )
        for number in numbers
    ]
    kept = log.parent / SNAPSHOTS
    for group, state in groups.items():
        if state.snapshot is not None:
            try:
                verify_snapshot(kept / file_name(group, state.snapshot))
            except FileNotFoundError:
                raise CorruptSnapshot(group, state.snapshot, "is missing") from None
            except UnknownFormat:
                raise
            except DamagedSnapshot as error:
                raise CorruptSnapshot(group, state.snapshot, f"is damaged: {error}") from None
    return LogReport(segments, dict(sorted(groups.items())), found.torn[1], found.released)


def verify_snapshot(path: Path) -> SnapshotReport:
    """Read the file of a snapshot. Raises `DamagedSnapshot`, OSError."""
    found = _read_snapshot(_group_of(path), blocks(path))
    kept = parse_name(path.name)
    if kept is not None:
        header, digest = found.header, bytes.fromhex(found.digest)
        snapshot = Snapshot(header.index, header.term, found.size, digest)
        if kept.snapshot != snapshot:
            name = file_name(header.group, snapshot)
            raise DamagedSnapshot(f"its name does not fit: it is {name}")
    return found._replace(named=kept is not None)


def verify_backup(path: Path, progress: Progress = silent) -> BackupReport:
    """Read the file of a backup. Raises `DamagedSnapshot`, OSError."""
    digest = backup.check(path, progress)
    with open(path, "rb") as file:
        return describe_backup(file, digest, progress)


def describe_backup(file: BinaryIO, digest: str, progress: Progress = silent) -> BackupReport:
    """Verify the contents of a backup whose digest is right."""
    size = file.seek(0, os.SEEK_END)
    advance = progress("verifying", size)
    groups = [
        _read_snapshot(group, (piece for _, piece in pieces))
        for group, pieces in groupby(backup.read(file, advance), itemgetter(0))
    ]
    if not groups or [found.header.group for found in groups] != list(range(len(groups))):
        raise backup.DamagedBackup("groups are missing")
    ends, configuration = [found.header.index for found in groups], _configuration(groups[0].header)
    previous = CONTROL
    for group, entry in backup.read_entries(file, advance):
        if not previous <= group < len(groups) or entry.index != ends[group] + 1:
            raise backup.DamagedBackup(f"entry {entry.index} of group {group} is out of order")
        previous, ends[group] = group, entry.index
        if group == CONTROL and entry.kind == CONFIGURATION:
            configuration = msgspec.msgpack.decode(entry.payload, type=Configuration)
    return BackupReport(size, digest, groups, ends, backup.has_cut(file), configuration)


def _read_snapshot(group: GroupId, blocks: Iterable[bytes]) -> SnapshotReport:
    reader = Reader(group)
    digest, size = new_digest(), 0
    sections = Counter[str]()
    sizes: list[int] = []
    joiner = PieceJoiner(lambda _, data: sizes.append(len(data)))
    for block in blocks:
        digest.update(block)
        size += len(block)
        for section, chunk in reader.feed(block):
            sections[section] += len(chunk)
            if section == BODIES:
                joiner.add(_piece(chunk))
    header = reader.header
    if header is None or not reader.complete:
        raise DamagedSnapshot(f"it ends after {size} bytes, before its last item")
    joiner.finish()
    members = [m.node if m.voter else f"({m.node})" for m in _configuration(header).members]
    return SnapshotReport(
        header,
        size,
        digest.hexdigest(),
        dict(sections),
        members,
        body_files=len(sizes),
        body_bytes=sum(sizes),
    )


def _piece(chunk: bytes) -> BackupPiece:
    try:
        return msgspec.msgpack.decode(chunk, type=BackupPiece)
    except msgspec.DecodeError as error:
        raise DamagedSnapshot(f"a piece of a body file cannot be read: {error}") from None


def _configuration(header: Header) -> Configuration:
    return msgspec.msgpack.decode(header.configuration, type=Configuration)


@contextlib.contextmanager
def read_lock(log: Path) -> Iterator[None]:
    """Keep nodes from opening the log. Raises `InUse` if one has it open."""
    try:
        lock = os.open(log / LOCK, os.O_RDONLY)
    except FileNotFoundError:
        yield
        return
    try:
        fcntl.flock(lock, fcntl.LOCK_SH | fcntl.LOCK_NB)
    except BlockingIOError:
        holder = os.pread(lock, 32, 0).strip()
        raise InUse(log, int(holder) if holder.isdigit() else 0) from None
    else:
        yield
    finally:
        os.close(lock)


def is_snapshot(path: Path) -> bool:
    """True if the file starts like a snapshot. Raises OSError."""
    try:
        _group_of(path)
    except DamagedSnapshot:
        return False
    return True


def _group_of(path: Path) -> GroupId:
    """Read the group from the header, as the file may have been renamed."""
    unpacker = msgpack.Unpacker()
    for block in blocks(path):
        unpacker.feed(block)
        break
    try:
        section, chunk, _ = next(iter(unpacker))
        if section == HEADER:
            return msgspec.msgpack.decode(chunk, type=Header).group
    except Exception as error:  # the unpacker raises many types on invalid input
        raise DamagedSnapshot("it is not a snapshot or a backup, or is compressed") from error
    raise DamagedSnapshot("it does not begin with its one header")


def blocks(path: Path) -> Iterator[bytes]:
    with open(path, "rb") as file:
        while block := file.read(BLOCK_BYTES):
            yield block


def _group_as_json(state: GroupState) -> dict[str, Any]:
    snapshot = state.snapshot
    return {
        "term": state.term,
        "vote": state.vote,
        "commit": state.commit,
        "entries": [state.entries[0].index, state.entries[-1].index] if state.entries else None,
        "snapshot": snapshot
        and {"index": snapshot.index, "term": snapshot.term, "size": snapshot.size},
    }
