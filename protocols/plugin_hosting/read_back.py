"""Builds a plugin's journal from the node's own disk, in steps, while the replica goes on.

The base is the plugin's part of the group's last snapshot. The inputs are those of the outline,
with their operations from the log.
"""

from __future__ import annotations

from collections.abc import Generator, Sequence
from typing import Any, TypeAlias, TypeVar

from ..raft.hosting_port import GroupPort
from ..records import Entry, Snapshot
from ..replica.commands import Window
from ..replica.idempotency import KeyedResults
from ..replica.snapshot import KEYS, WINDOWS, DamagedSnapshot, Reader
from .journal import Apply, Base, BaseInfo, Journal
from .outline import Page, operations_of, position_of
from .sections import JOURNAL, StoredBase

MISSES_MAX = 3
"""A read of the log finds nothing if the entries are being moved to another segment."""

Found = TypeVar("Found")
Steps: TypeAlias = Generator[bool, None, Found]
"""A step yields True if the next can follow at once, and False while it waits for the disk."""


class ReadBack:
    """One attempt, which is good for as long as `snapshot` is the group's last one."""

    def __init__(self, name: str, group: GroupPort) -> None:
        self.snapshot = group.snapshot
        self._name = name
        self._group = group
        self._entries: Sequence[Entry] = ()
        """The result of the last read of the log."""

    def steps(
        self, empty: BaseInfo, version: int, pages: Sequence[Page], bytes_max: int
    ) -> Steps[Journal]:
        """Raises `DamagedSnapshot`. `empty` is the base with which the plugin was enabled, and
        `version` is the plugin's version in the snapshot."""
        base = Base(empty)
        if self.snapshot is not None and self.snapshot.index >= empty.index:
            base = yield from self._read_base(self.snapshot, version)
        journal = Journal(base, bytes_max)
        stored_index = self.snapshot.index if self.snapshot else -1
        operations: list[Any] = []
        operations_index = 0
        for page in pages:
            for one in page.inputs():
                if one.index <= stored_index:
                    continue
                if type(one) is Apply:
                    if one.index != operations_index:
                        operations = yield from self._read_operations(one.index)
                        operations_index = one.index
                    one.operation = operations[position_of(one)]
                journal.add(one)
            yield True
        return journal

    def _read_base(self, snapshot: Snapshot, version: int) -> Steps[Base]:
        group = self._group
        reader = Reader(group.number)
        stored = StoredBase(self._name)
        keyed = KeyedResults()
        windows: dict[int, Window] = {}
        offset = 0
        while reader.header is None or not reader.complete:
            data = group.read_snapshot(offset)
            if data is None:
                yield False
                continue
            if not data:
                raise DamagedSnapshot(f"the snapshot ends at {offset} of {snapshot.size} bytes")
            offset += len(data)
            for section, chunk in reader.feed(data):
                if section == self._name:
                    stored.add_chunk(chunk)
                elif section == JOURNAL + self._name:
                    stored.add_piece(chunk)
                elif section == WINDOWS:
                    group.replica.codec.decode_windows(chunk, windows)
                elif section == KEYS:
                    keyed.restore(chunk, only=self._name)
        return stored.base(reader.header, version, keyed, windows)

    def _read_operations(self, index: int) -> Steps[list[Any]]:
        misses = 0
        while not self._entries or not self._entries[0].index <= index <= self._entries[-1].index:
            entries = self._group.read_entries(index)
            if entries is None:
                yield False
                continue
            misses += 1
            if misses > MISSES_MAX:
                raise DamagedSnapshot(f"the log lacks entry {index}")
            self._entries = entries
            if not entries:
                yield False
        entry = self._entries[index - self._entries[0].index]
        if entry.index != index:
            raise DamagedSnapshot(f"the log lacks entry {index}")
        return list(operations_of(self._name, self._group.replica.decode(entry)))
