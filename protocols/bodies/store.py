"""Writes, reads and removes the body files of this node's replicas (`replica/body_files.py`).

- A new file stays in memory until it is durable. Until then the WAL has its contents, because no
  snapshot that refers to it is recorded.
- A file is removed once a committed entry has ended its use. That needs no snapshot, because
  entries are applied without bodies: a restarted node misses the file only until that entry.
- A file that is missing or damaged is `wanted`, and copied from peers (`repair.py`).

One write or removal is in flight at a time, so that reads do not queue behind many. Writes and
removals take turns.
"""

from __future__ import annotations

from collections import Counter, deque
from collections.abc import Callable, Container, Iterable, Sequence
from functools import partial
from itertools import islice

import msgspec

from ..allowances import Allowance
from ..plugin import FOREVER
from ..raft.consensus.application import GroupView
from ..records import GroupId, WriteNumber
from ..replica.body_files import (
    BodyFile,
    FileName,
    OnBlocks,
    ReadFile,
    ReadRanges,
    RemoveFiles,
    WriteFile,
)
from ..replica.room import Room
from .port import BodyPort
from .settings import BodySettings

REMOVALS_MAX = 8
"""Files removed by one disk task."""

REWRITE_ROOM_FACTOR = 2
"""The free space that a large rewrite in the WAL needs, in multiples of its size."""

COMPACTION_BYTES_PER_S = 16 << 20

COMPACTION_ROOM_FACTOR = 4
"""The free space that a compaction needs, in multiples of its size: other leaders compact too."""

COMPACTION_FILL_S = 16
"""A node's compactions take at least this long to write as much as is free."""


class Wanted(msgspec.Struct, gc=False):
    """A file to repair, after failed `attempts`. `nowhere`: every member said that it lacks the
    whole file, and none has shown any of it since."""

    file: BodyFile
    retry_at: float = 0.0
    attempts: int = 0
    nowhere: bool = False


class Bodies:
    """Implements `BodySource` and Raft's `ExternalData`. `found` are the files on disk at start."""

    port: BodyPort

    def __init__(
        self, settings: BodySettings, found: Iterable[FileName], allowance: Allowance
    ) -> None:
        self.settings = settings
        self.groups: dict[GroupId, GroupView] = {}
        self.stored: dict[GroupId, dict[int, int]] = {}
        """The size of each file on disk, by group and number."""
        for name in found:
            self.stored.setdefault(name.group, {})[name.number] = name.size
        self.wanted: dict[GroupId, dict[int, Wanted]] = {}
        """By group and number. The last are repaired first."""
        self.wanted_at = FOREVER
        """When a file was last added to them. The repair resets it."""
        self.unwritten: dict[FileName, bytes] = {}
        self.unwritten_bytes = 0
        self._unwritten_max = settings.unwritten_bytes
        allowance.follow(self._on_limit)
        allowance.count(lambda: self.unwritten_bytes)
        self.room = Room()
        """The node keeps it current."""
        self._is_full = False
        self._compact_at = 0.0
        self._peak_bytes = 0
        """The most that all files have taken of this disk."""
        self._only_in_wal: dict[FileName, None] = {}
        """The unwritten files that an entry created, as opposed to copies from peers."""
        self._obsolete: dict[FileName, None] = {}
        self._removals_after: WriteNumber = 0
        """The write that records why the obsolete files are no longer needed."""
        self._durable: WriteNumber = 0
        self._pins: Counter[FileName] = Counter()
        self._busy = self._wrote_last = False
        self._paused_until = 0.0
        self._review_at = FOREVER
        self._reviewed_footprint: int | None = None
        """Of all replicas, at the last review. None if an entry has been applied since."""
        self._from_memory: deque[Callable[[], None]] = deque()
        self.full_until: dict[str, float] = {}
        """How long the last report of each peer with a full disk counts."""
        self.deadline = FOREVER

    def _on_limit(self, limit: int) -> None:
        self._unwritten_max = min(self.settings.unwritten_bytes, limit)

    def start(self, port: BodyPort) -> None:
        """Call it before Raft starts. A crash may have left the files of a dropped replica."""
        self.port = port
        for number in [number for number in self.stored if number not in port.groups()]:
            self._remove_all(number)

    def set_full(self, is_full: bool) -> None:
        self._is_full = is_full
        self._start_task()

    def on_durable(self, write_number: WriteNumber) -> None:
        self._durable = write_number
        if self._obsolete:
            self._start_task()

    def on_deadline(self) -> None:
        """Complete the reads from memory, review the files, and retry a write."""
        while self._from_memory:
            self._from_memory.popleft()()
        if self.port.now() >= self._review_at:
            self._review()
        self.deadline = self._review_at
        self._start_task()

    def _review(self) -> None:
        """Reviews go on until two agree, because a state frees its garbage in steps."""
        self._review_at = FOREVER
        self._remove_unused()
        replicas = [group.replica for group in self.groups.values()]
        footprint = sum(replica.footprint() + replica.body_files.bytes for replica in replicas)
        if footprint != self._reviewed_footprint or any(one.body_files.shrunk for one in replicas):
            self._schedule_review()
        self._reviewed_footprint = footprint

    def _schedule_review(self) -> None:
        self._reviewed_footprint = None
        if self._review_at == FOREVER:
            self._review_at = self.port.now() + self.settings.review_s
            self.deadline = min(self.deadline, self._review_at)

    # --- called by Raft ---

    def on_opened(self, group: GroupView) -> None:
        self.groups[group.group] = group
        if self.stored.get(group.group):
            self.prune(group.group, group.replica.number, group.replica.body_files.live)
        self._find_missing(group)

    def on_applied(self, group: GroupView) -> None:
        """Store the files that the entry created. After a restart they may be there already."""
        number, ledger = group.group, group.replica.body_files
        if ledger.live or ledger.shrunk:
            self._schedule_review()
        if not ledger.created:
            return
        self._remove_unused()
        # The commit may rely on our copy. Any other can wait until there is room for it.
        is_relied_on = group.may_have_committed(group.replica.applied)
        for file, data in ledger.take_created():
            stored = self.stored.get(number, {}).get(file.number) == file.size
            if stored or file.number not in ledger.live:
                continue
            if is_relied_on or self._room_left(number) >= file.size:
                self._only_in_wal[_name(number, file)] = None
                self.write(number, file, data)
            else:
                self._want(number, file)

    def on_installed(self, group: GroupView) -> None:
        group.replica.body_files.shrunk = True  # the files of the state that it replaced
        self._schedule_review()
        self._find_missing(group)

    def on_dropped(self, group: GroupId, write_number: WriteNumber) -> None:
        del self.groups[group]
        self.wanted.pop(group, None)
        self._removals_after = write_number
        self._remove_all(group)

    def full_peers(self) -> list[str]:
        return [node for node, until in self.full_until.items() if self.port.now() < until]

    def is_complete(self, group: GroupId) -> bool:
        return group not in self.wanted or not any(self.missing(group))

    def is_behind(self) -> bool:
        return self.unwritten_bytes > self._unwritten_max

    def needs_entries(self, group: GroupId, number: int) -> bool:
        return any(name.group == group and name.number <= number for name in self._only_in_wal)

    def may_rewrite(self, size: int) -> bool:
        return REWRITE_ROOM_FACTOR * size <= self.room.free

    # --- writing and removing ---

    def _remove_unused(self) -> None:
        """Remove the files that the applied states have dropped, once our own log shows that."""
        for number, group in self.groups.items():
            ledger = group.replica.body_files
            if ledger.shrunk and group.is_applied_durable():
                ledger.shrunk = False
                self._removals_after = group.store_commit()
                self.prune(number, group.replica.number, ledger.live)

    def write(self, group: GroupId, file: BodyFile, data: bytes) -> None:
        name = _name(group, file)
        self._obsolete.pop(name, None)
        if name not in self.unwritten:
            self.unwritten[name] = data
            self.unwritten_bytes += len(data)
            self._start_task()

    def sizes(self, group: GroupId) -> dict[int, int]:
        """The size of each of the group's files by number, written or not."""
        waiting = (n for n in self.unwritten if n.group == group and n not in self._obsolete)
        return self.stored.get(group, {}) | {name.number: name.size for name in waiting}

    def prune(self, group: GroupId, last: int, kept: Container[int]) -> None:
        """Remove the group's files up to number `last`, except those `kept`."""
        self._peak_bytes = max(self._peak_bytes, self.stored_bytes())
        for number, size in self.sizes(group).items():
            if number <= last and number not in kept:
                self.stored.get(group, {}).pop(number, None)
                self._obsolete[FileName(group, number, size)] = None
        self._start_task()

    def _remove_all(self, group: GroupId) -> None:
        self.prune(group, max(self.sizes(group), default=0), ())

    def pin(self, group: GroupId, files: Iterable[BodyFile]) -> Callable[[], None]:
        names = Counter(_name(group, file) for file in files)
        self._pins += names

        def unpin() -> None:
            self._pins -= names
            self._start_task()

        return unpin

    def _start_task(self) -> None:
        port = self.port
        if self._busy:
            return
        for name in [n for n in self.unwritten if n in self._obsolete and n not in self._pins]:
            self._free(name)
        names = list(islice((n for n in self._obsolete if n not in self._pins), REMOVALS_MAX))
        if self._durable < self._removals_after and not self._is_full:  # a full log may be stalled
            names = []
        writable = self.unwritten and port.now() >= self._paused_until
        if writable and not (names and self._wrote_last):
            self._busy = self._wrote_last = True
            name, data = next(iter(self.unwritten.items()))
            port.body_task(WriteFile(name, data), partial(self._on_written, name))
        elif names:
            self._busy, self._wrote_last = True, False
            for name in names:
                del self._obsolete[name]
            port.body_task(RemoveFiles(names), self._on_task_done)
        elif self.unwritten:
            self.deadline = min(self.deadline, self._paused_until)

    def _free(self, name: FileName) -> None:
        self.unwritten_bytes -= len(self.unwritten.pop(name))
        self._only_in_wal.pop(name, None)

    def _on_written(self, name: FileName, written: bool) -> None:
        if not written:
            self._paused_until = self.port.now() + self.settings.write_pause_s
            self.unwritten[name] = self.unwritten.pop(name)  # a smaller file may fit
        else:
            self._free(name)
            if name not in self._obsolete:
                self.stored.setdefault(name.group, {})[name.number] = name.size
            self.wanted.get(name.group, {}).pop(name.number, None)
        self._on_task_done(None)

    def _on_task_done(self, result: None) -> None:
        self._busy = False
        self._start_task()

    # --- room ---

    def admit_compaction(self, size: int) -> bool:
        """The entry and the new file take room before the old file frees any."""
        now, free = self.port.now(), self.room.free
        if now < self._compact_at or free <= COMPACTION_ROOM_FACTOR * size:
            return False
        self._compact_at = now + size / min(COMPACTION_BYTES_PER_S, free / COMPACTION_FILL_S)
        return True

    def may_copy(self, group: GroupId) -> bool:
        held = self.groups.get(group)
        ample = held is None or held.replica.body_files.bytes <= self._room_left(group)
        return ample or not self.lacking_room(group)

    def lacking_room(self, group: GroupId) -> int:
        """By how many bytes the files that a replica has yet to copy exceed its room.

        A part of them would only take up room. A damaged file already has its own.
        """
        if not self.wanted.get(group):
            return 0
        sizes = self.sizes(group)
        needed = sum(file.size for file in self.missing(group) if file.number not in sizes)
        return max(0, needed - self._room_left(group)) if needed else 0

    def _room_left(self, group: GroupId) -> int:
        """The bytes that a replica may still add to this node's files.

        A learner must stay within the queues' limit. A voter may exceed it, because its messages
        were admitted when they were put. It may always return to what it once stored, or it could
        not copy the successor of a compacted file that it deleted while its disk was full.
        """
        room = self.room
        if self.groups[group].voting:
            most = max(room.ceiling, min(self._peak_bytes, room.capacity))
        else:
            most = min(room.ceiling, room.limit)
        return most - self.stored_bytes() - self.unwritten_bytes

    # --- reading ---

    def read(self, group: GroupId, file: BodyFile, first: int, stop: int, done: OnBlocks) -> None:
        name, start, end = _name(group, file), file.offset(first), file.offset(stop)
        on_read = partial(self._on_read, group, file, first, stop, done)
        if name in self.unwritten:
            self._from_memory.append(partial(on_read, self.unwritten[name][start:end]))
            self.deadline = self.port.now()
        else:
            self.port.body_task(ReadFile(name, start, end - start), on_read)

    def read_ranges(
        self,
        group: GroupId,
        file: BodyFile,
        ranges: Sequence[tuple[int, int]],
        done: Callable[[list[bytes]], None],
    ) -> None:
        self.port.body_task(ReadRanges(_name(group, file), ranges), done)

    def _on_read(
        self,
        group: GroupId,
        file: BodyFile,
        first: int,
        stop: int,
        done: OnBlocks,
        data: bytes | None,
    ) -> None:
        blocks = file.split(first, stop, data) if data is not None else None
        bad = blocks is None or None in blocks
        if bad and self.is_live(group, file) and _name(group, file) not in self.unwritten:
            wanted = self.wanted.setdefault(group, {})
            if file.number not in wanted:
                self.port.warn(
                    "damaged body file",
                    f"body file {file.number} of group {group} is"
                    f" {'missing' if blocks is None else 'damaged'}; copying it from another"
                    " replica. Check this node's disk",
                )
                self.groups[group].touch()  # a hibernating leader would not hear of it
            wanted[file.number] = wanted.pop(file.number, Wanted(file))
            self.wanted_at = self.port.now()
        done(blocks)

    # --- missing files ---

    def files(self, group: GroupId) -> list[BodyFile]:
        return list(self.groups[group].replica.body_files.live.values())

    def is_live(self, group: GroupId, file: BodyFile) -> bool:
        held = self.groups.get(group)
        return held is not None and held.replica.body_files.live.get(file.number) == file

    def is_unwritten(self, group: GroupId, file: BodyFile) -> bool:
        return _name(group, file) in self.unwritten

    def _want(self, group: GroupId, file: BodyFile) -> None:
        self.wanted.setdefault(group, {}).setdefault(file.number, Wanted(file)).nowhere = False
        self.wanted_at = self.port.now()

    def _find_missing(self, group: GroupView) -> None:
        """Want the files of a state that was loaded from a snapshot, unless they are here."""
        number, sizes = group.group, self.sizes(group.group)
        for _, file in sorted(group.replica.body_files.live.items()):
            if sizes.get(file.number) != file.size:
                if self.is_unwritten(number, file):  # left by a dropped replica
                    self._obsolete.pop(_name(number, file), None)
                self._want(number, file)

    def missing(self, group: GroupId) -> Iterable[BodyFile]:
        """The files that the group's state needs, and that are known to be missing or damaged."""
        wanted = self.wanted.get(group, {}).values()
        return (one.file for one in wanted if self.is_live(group, one.file))

    def awaited_bytes(self, group: GroupId) -> int:
        """The size of the missing and damaged files that another member may have a part of."""
        files = self.missing(group)
        return sum(one.size for one in files if not self.wanted[group][one.number].nowhere)

    def stored_bytes(self) -> int:
        return sum(sum(sizes.values()) for sizes in self.stored.values())


def _name(group: GroupId, file: BodyFile) -> FileName:
    return FileName(group, file.number, file.size)
