"""Reads a group's own snapshot and log for a caller that asks again in each turn."""

from __future__ import annotations

from collections.abc import Sequence
from typing import Any

from ...records import Entry
from ..consensus.catch_up import reserve_read
from ..consensus.state.group import Group
from ..consensus.state.turn import DiskRead, EntriesRead, SnapshotRead


class OwnReads:
    """A read returns None until the turn in which the disk responds."""

    def __init__(self) -> None:
        self.arrived: dict[DiskRead, Any] = {}
        """The results of this turn, whoever has asked for them."""

    def snapshot(self, group: Group, offset: int) -> bytes | None:
        """A piece of the group's last snapshot. It is empty beyond the end of the file."""
        assert group.snapshot is not None
        key = SnapshotRead(group.group, offset, group.snapshot.digest)
        data: bytes | None = self.arrived.get(key)
        if data is None and reserve_read(group, key):
            size = group.settings.piece_bytes
            group.turn.port.fetch_snapshot(group.group, group.snapshot, offset, size)
        return data

    def entries(self, group: Group, first: int) -> Sequence[Entry] | None:
        """An applied entry, and perhaps some after it. Empty if the disk lacks it."""
        if first > group.log.base:
            return [group.log.get(first)]
        key = EntriesRead(group.group, first)
        entries: Sequence[Entry] | None = self.arrived.get(key)
        if not entries and reserve_read(group, key):
            group.turn.port.fetch(group.group, first, group.settings.append_bytes)
        return entries
