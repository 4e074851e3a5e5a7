"""Frees the oldest WAL segment: each group that needs it takes a snapshot or rewrites its entries.

A large write holds up all groups, so rewrites go in small batches, one at a time. Only a group that
cannot commit may need a larger one, because no snapshot can replace its entries.
"""

from __future__ import annotations

from collections import deque
from collections.abc import Callable, Mapping, Sequence

from ...records import Entry, EntryRecord, GroupId, WriteNumber
from ..consensus.state.group import Group
from ..consensus.state.log import total_size
from ..consensus.state.turn import Turn


class Rewriter:
    """`request` asks for a snapshot of a group. `is_saving` tells whether one is on its way."""

    def __init__(
        self,
        turn: Turn[Group],
        groups: Mapping[GroupId, Group],
        request: Callable[[Group], None],
        is_saving: Callable[[GroupId], bool],
    ) -> None:
        self._turn = turn
        self._groups = groups
        self._request = request
        self._is_saving = is_saving
        self.waiting: deque[GroupId] = deque()
        self._last_write: WriteNumber = 0

    def on_pinning(self, numbers: Sequence[GroupId]) -> None:
        """These groups need the oldest segment. The log names them again while they do."""
        self.waiting = deque(numbers)

    def advance(self) -> None:
        """Add the next batch to this turn's write, once the last one is durable."""
        turn = self._turn
        if turn.durable < self._last_write:
            return
        batch_bytes = 0
        while self.waiting and batch_bytes < turn.settings.append_bytes:
            group = self._groups.get(self.waiting.popleft())
            if group is not None and not self._is_saving(group.group):
                batch_bytes += self._compact(group)
        if batch_bytes:
            self._last_write = turn.written + 1

    def _compact(self, group: Group) -> int:
        """Return the bytes rewritten. An unfit node adds no entries to the WAL."""
        is_fit = self._turn.is_fit
        if _is_snapshot_current(group):
            return _rewrite(group) if is_fit and self._may_rewrite_unapplied(group) else 0
        if is_fit and _is_cheap(group):
            return _rewrite(group)
        self._request(group)
        return 0

    def _may_rewrite_unapplied(self, group: Group) -> bool:
        """After a restart that can be the whole log, and a leader will soon commit it.

        So a large or repeated rewrite waits until other groups have added as much to the WAL.
        """
        is_small = _is_small(group)
        if is_small and not group.growth.rewritten_bytes:
            return True
        added = self._turn.applied_bytes - group.growth.rewritten_at
        if added < total_size(_live_entries(group)):
            return False
        # The other groups may be about to do the same.
        unapplied = sum(
            other.log.bytes
            for other in self._groups.values()
            if _is_snapshot_current(other) and other.log.last_index > other.replica.applied
        )
        return is_small or self._turn.application.data.may_rewrite(unapplied)


def _snapshot_index(group: Group) -> int:
    return group.snapshot.index if group.snapshot is not None else 0


def _is_snapshot_current(group: Group) -> bool:
    return group.replica.applied <= _snapshot_index(group)


def _live_entries(group: Group) -> list[Entry]:
    """The entries after the snapshot, which must be in memory."""
    return group.log.between(_snapshot_index(group) + 1, group.log.last_index)


def _is_small(group: Group) -> bool:
    """Whether the live entries fit in one batch, which blocks other writes."""
    settings = group.settings
    is_short = group.log.last_index - _snapshot_index(group) <= settings.copy_entries
    return is_short and total_size(_live_entries(group)) <= settings.append_bytes


def _is_cheap(group: Group) -> bool:
    """Whether a rewrite is cheaper than a new snapshot.

    Earlier rewrites count, or groups could push each other out of a short log for ever.
    """
    last = group.snapshot
    if last is None or group.log.base > last.index or not _is_small(group):
        return False
    return group.growth.rewritten_bytes + total_size(_live_entries(group)) <= last.size


def _rewrite(group: Group) -> int:
    """Write all live entries in one batch, because rewriting one truncates the later ones."""
    entries = _live_entries(group)
    size = total_size(entries)
    group.turn.records.extend(EntryRecord(group.group, entry) for entry in entries)
    group.growth.on_rewritten(size, group.turn.applied_bytes)
    group.disk.on_entries_recorded()
    group.touch()
    return size
