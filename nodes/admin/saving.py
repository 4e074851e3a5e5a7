"""Saves a backup that is one cut through all groups.

The groups' states are copied one after another, so a leader captures only one at a time. From its
copy on, each group's log is copied too. The cut comes last (`protocols/placement/cuts.py`), and
says where each log ends. A restore applies those entries to the states.

The logs are read between the pieces of the states. Read only at the end, they would have to stay on
the nodes for as long as a large backlog takes to copy.
"""

from __future__ import annotations

import time
from collections.abc import Callable, Iterator, Sequence
from dataclasses import dataclass
from typing import BinaryIO, Protocol

from msgspec.msgpack import decode

from ...clients.errors import Busy, Unavailable
from ...protocols import features
from ...protocols.placement.messages import LogPiece
from ...protocols.plugin import CONTROL
from ...protocols.records import Configuration, GroupId
from ...protocols.replica.snapshot import Header, Reader
from ...protocols.versions import cluster_version
from ..storage import backup
from ..storage.progress import Progress, silent

FOLLOW_S = 1.0
"""The interval between the reads of a log that had no more entries."""

ATTEMPTS = 3
"""Of the whole backup if entries are gone, and of the search for a cut."""


class Source(Protocol):
    """Implemented and documented by `Administration`."""

    def state(self, group: GroupId) -> Iterator[bytes]: ...
    def log(self, group: GroupId, after: int, last: int = 0) -> LogPiece | None: ...
    def cut(self, partitions: int) -> Sequence[int]: ...


class _EntriesGone(Exception):
    """Not a ConnectionError, after which only one group would be copied again."""


@dataclass
class _Tail:
    """The backup has a group up to `index`."""

    group: GroupId
    index: int
    due_at: float


def save(
    file: BinaryIO,
    spool: BinaryIO,
    cluster: Source,
    partitions: int,
    progress: Progress = silent,
    estimate: int = 0,
    clock: Callable[[], float] = time.monotonic,
) -> None:
    """Write a backup to an empty file. The entries wait in `spool`, another empty file.

    A cluster below `features.BACKUP_CUT` gets the earlier format, which has only the states.
    Raises the errors of `cluster`.
    """
    for _ in range(ATTEMPTS):
        saving = _Saving(cluster, backup.Logs(spool), clock)
        try:
            groups = range(partitions + 1)
            backup.write(file, groups, saving.state, progress, estimate, saving.finish)
            return
        except _EntriesGone:
            for written in (file, spool):
                written.seek(0)
                written.truncate()
    raise Unavailable(
        f"in {ATTEMPTS} attempts, a leader dropped log entries before the backup had read them."
        " Check in 'coterie status' that the disks have room, and retry when there are fewer writes"
    )


class _Saving:
    """One attempt."""

    def __init__(self, cluster: Source, logs: backup.Logs, clock: Callable[[], float]) -> None:
        self._clock = clock
        self._cluster = cluster
        self._logs = logs
        self._tails: dict[GroupId, _Tail] = {}
        self._can_cut = False

    def state(self, group: GroupId) -> Iterator[bytes]:
        """Stream a group's state, in place of an interrupted copy, and follow the logs."""
        self._tails.pop(group, None)
        self._logs.discard(group)
        reader = Reader(group)
        for piece in self._cluster.state(group):
            yield piece
            if reader.header is None:
                list(reader.feed(piece))
                if reader.header is not None:
                    self._begin_tail(reader.header)
            self._follow_one()

    def _begin_tail(self, header: Header) -> None:
        if header.group == CONTROL:
            versions = decode(header.configuration, type=Configuration).plugins
            self._can_cut = cluster_version(versions) >= features.BACKUP_CUT
        if self._can_cut:
            self._tails[header.group] = _Tail(header.group, header.index, due_at=0.0)

    def _follow_one(self) -> None:
        """More than one read could take so long that the leader gives the state's copy up."""
        tail = min(self._tails.values(), key=lambda one: one.due_at, default=None)
        if tail is not None and tail.due_at <= self._clock():
            self._read(tail)

    def _read(self, tail: _Tail, last: int = 0) -> None:
        piece = self._cluster.log(tail.group, tail.index, last)
        if piece is None:
            raise _EntriesGone
        self._logs.add(tail.group, piece.entries)
        tail.index += len(piece.entries)
        tail.due_at = self._clock() + (FOLLOW_S if tail.index == piece.end else 0.0)

    def finish(self) -> backup.Logs | None:
        """Take the cut, and read each log up to it."""
        if not self._can_cut:
            return None
        for tail, last in zip(self._tails.values(), self._cut(), strict=True):
            self._read(tail, last)  # even if it has nothing to add, so that the leader keeps none
            while tail.index < last:
                self._read(tail, last)
        return self._logs

    def _cut(self) -> Sequence[int]:
        """Between the attempts, the reads wait for each group to have a leader."""
        for _ in range(ATTEMPTS - 1):
            try:
                return self._cluster.cut(len(self._tails) - 1)
            except (Busy, Unavailable):
                for tail in self._tails.values():
                    self._read(tail)
        return self._cluster.cut(len(self._tails) - 1)
