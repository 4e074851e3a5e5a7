"""Writes, reads and removes the body files of this node's replicas (`protocols/body_files.py`).

- A new file stays in memory until it is durable. Until then the WAL has its contents, because no
  snapshot that refers to it is recorded.
- A file is removed once a committed entry has ended its use. That needs no snapshot, because
  entries are applied without bodies: a restarted node misses the file only until that entry.
- A file that is missing or damaged is `wanted`, and copied from peers (`body_repair.py`).

One write or removal is in flight at a time, so that reads do not queue behind many. Writes and
removals take turns.
"""

from __future__ import annotations

from collections import Counter, deque
from collections.abc import Callable, Container, Iterable, Sequence
from functools import partial
from itertools import islice

import msgspec

from ...body_files import (
    UNLIMITED,
    BodyFile,
    FileName,
    OnBlocks,
    ReadFile,
    ReadRanges,
    RemoveFiles,
    WriteFile,
)
from ...plugin import FOREVER
from ...records import GroupId, WriteNumber
from ...replica import Replica
from ...room import Room
from ..state.group import Group
from ..state.turn import Turn

REMOVALS_MAX = 8
"""Files removed by one disk task."""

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
    """Implements `BodySource`. `found` are the files on disk at start-up."""

    def __init__(self, turn: Turn[Group], groups: dict[GroupId, Group], found: Iterable[FileName]):
        self._turn = turn
        self._groups = groups
        self.stored: dict[GroupId, dict[int, int]] = {}
        """The size of each file on disk, by group and number."""
        for name in found:
            self.stored.setdefault(name.group, {})[name.number] = name.size
        self.wanted: dict[GroupId, dict[int, Wanted]] = {}
        """By group and number. The last are repaired first."""
        self.unwritten: dict[FileName, bytes] = {}
        self.unwritten_bytes = 0
        self.room = Room()
        """The node keeps it current."""
        self.majority_room: Callable[[Group], int] = lambda _: UNLIMITED
        self.purging: Container[GroupId] = ()
        """The groups whose files made room for a purge that may not commit (`full_node.py`)."""
        self._compact_at = 0.0
        self._peak_bytes = 0
        self._only_in_wal: dict[FileName, int] = {}
        """The index of the entry that created each unwritten file, unless it is a peer's copy."""
        self.on_wanted: Callable[[], None] = lambda: None
        self._obsolete: dict[FileName, None] = {}
        self._commit_write: WriteNumber = 0
        """Removals wait for this write, or `wal verify` would miss their files."""
        self._pins: Counter[FileName] = Counter()
        self._busy = self._wrote_last = False
        self._paused_until = 0.0
        self._from_memory: deque[Callable[[], None]] = deque()
        self.deadline = FOREVER

    def start(self) -> None:
        for number in [number for number in self.stored if number not in self._groups]:
            self.forget(number)
        for group in self._groups.values():
            self.find_missing(group)

    def advance(self) -> None:
        """Complete the reads from memory, and resume writing after a full disk."""
        while self._from_memory:
            self._from_memory.popleft()()
        self.deadline = FOREVER
        self._start_task()

    # --- writing and removing ---

    def take_created(self, replica: Replica) -> None:
        """Store the files of the entry just applied. After a restart they may be there already."""
        for group in self._groups.values():
            self.remove_unused(group)
        number = replica.group
        held = self._groups[number]
        relied_on = held.voting and replica.applied not in held.following.missed
        for file, data in replica.body_files.take_created():
            stored = self.stored.get(number, {}).get(file.number) == file.size
            if stored or file.number not in replica.body_files.live:
                continue
            if relied_on or self._room_left(number) >= file.size:
                self._only_in_wal[_name(number, file)] = replica.applied
                self.write(number, file, data)
                # After a restart we must know our files without a leader, to free a full peer's.
                held.disk.store_commit()
            else:  # No commit relies on a learner, or on a voter that is catching up.
                self.wanted.setdefault(number, {})[file.number] = Wanted(file)
                self.on_wanted()

    def remove_unused(self, group: Group) -> None:
        """Remove the files that the applied state has dropped, once our own log shows that."""
        replica = group.replica
        if replica.body_files.shrunk and group.disk.index >= replica.applied:
            replica.body_files.shrunk = False
            group.disk.store_commit()
            group.touch()
            self._commit_write = self._turn.written + 1
            self.prune(group.group, replica.number, replica.body_files.live)

    def write(self, group: GroupId, file: BodyFile, data: bytes) -> None:
        name = _name(group, file)
        self._obsolete.pop(name, None)
        if name not in self.unwritten:
            self.unwritten[name] = data
            self.unwritten_bytes += len(data)
            self._start_task()

    def needs_wal(self, group: GroupId, numbers: Container[int]) -> bool:
        """Whether only the WAL could restore one of these files after a crash."""
        return any(name.group == group and name.number in numbers for name in self._only_in_wal)

    def is_durable(self, group: Group, file: BodyFile) -> bool:
        """Whether we would have the file after a crash, from the disk or from its entry."""
        if file.number in self.stored.get(group.group, {}):
            return True
        return self._only_in_wal.get(_name(group.group, file), FOREVER) <= group.disk.index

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

    def forget(self, group: GroupId) -> None:
        """Remove the files of a dropped replica. Its `DropRecord` must be durable."""
        self.wanted.pop(group, None)
        self.prune(group, max(self.sizes(group), default=0), ())

    def pin(self, group: GroupId, files: Iterable[BodyFile]) -> Callable[[], None]:
        names = Counter(_name(group, file) for file in files)
        self._pins += names

        def unpin() -> None:
            self._pins -= names
            self._start_task()

        return unpin

    def _start_task(self) -> None:
        port = self._turn.port
        if self._busy:
            return
        for name in [n for n in self.unwritten if n in self._obsolete and n not in self._pins]:
            self._free(name)
        names = list(islice((n for n in self._obsolete if n not in self._pins), REMOVALS_MAX))
        if names and self._turn.durable < self._commit_write and not port.disk_full():
            names = []
            self.deadline = min(self.deadline, port.now() + self._turn.settings.heartbeat_s)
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
            self._paused_until = self._turn.port.now() + self._turn.settings.write_pause_s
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

    def admit_compaction(self, group: GroupId, size: int) -> bool:
        """An entry that does not fit would block the log, and with it every purge."""
        now = self._turn.port.now()
        free = min(self.room.free, self.majority_room(self._groups[group]))
        if now < self._compact_at or free <= COMPACTION_ROOM_FACTOR * size:
            return False
        self._compact_at = now + size / min(COMPACTION_BYTES_PER_S, free / COMPACTION_FILL_S)
        return True

    def may_copy(self, group: GroupId) -> bool:
        if group in self.purging:
            return False
        held = self._groups.get(group)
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
        """The limit was applied to a voter's messages when they were put. It may also take
        back room that it has freed, or a compaction on a tight disk would cost it its copy."""
        room = self.room
        if self._groups[group].voting:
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
            self.deadline = self._turn.port.now()
        else:
            self._turn.port.body_task(ReadFile(name, start, end - start), on_read)

    def read_ranges(
        self,
        group: GroupId,
        file: BodyFile,
        ranges: Sequence[tuple[int, int]],
        done: Callable[[list[bytes]], None],
    ) -> None:
        self._turn.port.body_task(ReadRanges(_name(group, file), ranges), done)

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
                self._turn.port.warn(
                    "damaged body file",
                    f"body file {file.number} of group {group} is"
                    f" {'missing' if blocks is None else 'damaged'}; copying it from another"
                    " replica. Check this node's disk",
                )
                self._groups[group].touch()  # a hibernating leader would not hear of it
            wanted[file.number] = wanted.pop(file.number, Wanted(file))
            self.on_wanted()
        done(blocks)

    # --- missing files ---

    def is_live(self, group: GroupId, file: BodyFile) -> bool:
        held = self._groups.get(group)
        return held is not None and held.replica.body_files.live.get(file.number) == file

    def is_unwritten(self, group: GroupId, file: BodyFile) -> bool:
        return _name(group, file) in self.unwritten

    def find_missing(self, group: Group) -> None:
        """Want the files of a state that was loaded from a snapshot, unless they are here."""
        number, sizes = group.group, self.sizes(group.group)
        for _, file in sorted(group.replica.body_files.live.items()):
            if sizes.get(file.number) != file.size:
                if self.is_unwritten(number, file):  # left by a dropped replica
                    self._obsolete.pop(_name(number, file), None)
                wanted = self.wanted.setdefault(number, {})
                wanted.setdefault(file.number, Wanted(file)).nowhere = False
                self.on_wanted()

    def missing(self, group: GroupId) -> Iterable[BodyFile]:
        """The files that the group's state needs, and that are known to be missing or damaged."""
        wanted = self.wanted.get(group, {}).values()
        return (one.file for one in wanted if self.is_live(group, one.file))

    def awaited_bytes(self, group: GroupId) -> int:
        """The size of the missing and damaged files that another member may have a part of."""
        files = self.missing(group)
        return sum(one.size for one in files if not self.wanted[group][one.number].nowhere)

    def is_complete(self, group: GroupId) -> bool:
        if group in self.purging:
            return False
        return group not in self.wanted or not any(self.missing(group))

    def stored_bytes(self) -> int:
        return sum(sum(sizes.values()) for sizes in self.stored.values())


def _name(group: GroupId, file: BodyFile) -> FileName:
    return FileName(group, file.number, file.size)
