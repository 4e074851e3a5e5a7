"""Reads what is left in the data directories of a stopped cluster, without writing to them.

Unlike a node, it tolerates damage: a log is read up to its first bad batch, and a snapshot counts
even if no log refers to it, because snapshots hold only committed state.
"""

from __future__ import annotations

import contextlib
from collections.abc import Iterator, Sequence
from pathlib import Path
from typing import NamedTuple

import msgspec

from ...protocols.records import CONFIGURATION, Configuration, Entry, GroupId, Identity, Snapshot
from ...protocols.replica.snapshot import DamagedSnapshot
from .. import identity
from .bodies import BODIES
from .replay import Replay
from .segments import segment_name, segment_number
from .snapshots import file_name, parse_name
from .verify import LOG, SNAPSHOTS, verify_snapshot
from .wal import CorruptLog
from .wal_reader import recover


class Copy(NamedTuple):
    """A survivor's copy of a group: an optional snapshot and the entries after it."""

    survivor: Survivor
    group: GroupId
    snapshots: Path
    snapshot: Snapshot | None
    entries: Sequence[Entry] = ()
    commit: int = 0

    @property
    def last(self) -> Entry | Snapshot:
        last = self.entries[-1] if self.entries else self.snapshot
        assert last is not None
        return last

    @property
    def file(self) -> Path | None:
        return self.snapshots / file_name(self.group, self.snapshot) if self.snapshot else None

    def verify(self) -> Configuration:
        """Return the latest configuration. Raises `DamagedSnapshot`, OSError."""
        payloads = [verify_snapshot(self.file).header.configuration] if self.file else []
        payloads += [entry.payload for entry in self.entries if entry.kind == CONFIGURATION]
        return msgspec.msgpack.decode(payloads[-1], type=Configuration)


class Survivor:
    """One node's directory. With any `problems`, it may lack writes that it acknowledged.

    Raises `ForeignLog` for an unknown format, and `PermissionError`.
    """

    def __init__(self, directory: Path) -> None:
        self.directory = directory
        self.copies: list[Copy] = []
        self.problems: list[str] = []
        self.dropped_at: dict[GroupId, int] = {}
        """For a replica that it dropped, the index of the configuration that excluded it."""
        for suffix in ("", identity.ASIDE):
            snapshots = directory / (SNAPSHOTS + suffix)
            self._read_log(directory / (LOG + suffix), snapshots)
            if not suffix and not self.copies:
                self.problems.append("it has no usable log")
            used = {copy.file for copy in self.copies}
            for path in _files(snapshots):
                if path not in used and (kept := parse_name(path.name)):
                    group, snapshot = kept
                    self.copies.append(Copy(self, group, snapshots, snapshot, (), snapshot.index))
        try:
            self.identity = identity.read(directory)
        except (FileNotFoundError, identity.UnreadableIdentity):
            self.problems.append(f"{identity.FILE} is missing or unreadable")
            self.identity = Identity(self._cluster_in_data(), "", 0)

    @property
    def body_directories(self) -> list[Path]:
        return [self.directory / (BODIES + suffix) for suffix in ("", identity.ASIDE)]

    def votes_in(self, configuration: Configuration) -> bool:
        us = self.identity
        return any(
            member.voter and (member.node, member.incarnation) == (us.node, us.incarnation)
            for member in configuration.members
        )

    def _read_log(self, log: Path, snapshots: Path) -> None:
        numbers = sorted(segment_number(path.name) for path in _files(log) if path.suffix == ".wal")
        replay = Replay()
        try:
            found = recover(numbers, lambda n: (log / segment_name(n)).read_bytes(), replay.take)
            replay.groups()  # raises if a group lacks entries
            if found.segment is not None and found.segment.relaxed:
                self.problems.append(f"{log.name} was not synced (relaxed mode) and may end early")
        except CorruptLog as error:
            self.problems.append(
                f"{log.name}/{segment_name(error.segment)} is damaged at byte {error.offset}"
                f" ({error.reason}); the rest of the log is ignored"
            )
        except PermissionError:
            raise
        except OSError as error:
            self.problems.append(f"{log.name} cannot be read to its end ({error.strerror})")
        for group, state in replay.complete_groups().items():
            self.dropped_at[group] = max(state.floor, self.dropped_at.get(group, 0))
            if state.held:
                copy = Copy(self, group, snapshots, state.snapshot, state.entries, state.commit)
                self.copies.append(copy)

    def _cluster_in_data(self) -> int:
        for copy in self.copies:
            with contextlib.suppress(DamagedSnapshot, OSError):
                return copy.verify().cluster
        return 0


def node_directories(path: Path) -> Iterator[Path]:
    """The node directories in `path` if it is a cluster's directory, else `path` itself."""
    nodes = [] if _is_node(path) else [child for child in _files(path) if _is_node(child)]
    yield from nodes or [path]


def _is_node(path: Path) -> bool:
    if path.name == "lost+found":  # only root may look inside
        return False
    return (path / identity.FILE).is_file() or (path / SNAPSHOTS).is_dir() or (path / LOG).is_dir()


def _files(directory: Path) -> list[Path]:
    # Not `glob`, which hides permission errors.
    return sorted(directory.iterdir()) if directory.is_dir() else []
