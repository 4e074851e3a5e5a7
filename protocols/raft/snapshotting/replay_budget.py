"""Bounds the time and the memory of a restart, however long the WAL is.

A restart holds all entries after the snapshots in memory, and applies them. They share one budget,
which grows with the snapshots. Beyond it, the group with the most takes a snapshot. Equally busy
groups thus take turns, and each gets to twice its share before it pays for one.

A write takes over twice as long to replay if it has an entry to itself. So entries count besides
their bytes and operations, but at most as much again, which at most doubles the snapshots.
"""

from __future__ import annotations

from collections.abc import Callable, Mapping

from ...allowances import Allowances
from ...records import GroupId
from ..consensus.state.group import Group
from ..consensus.state.turn import Turn

BYTES_SHARE = 0.5
"""The entries may take this part of the snapshots' size."""

OPERATIONS_SHARE = 0.25
"""Operations for each record in the snapshots. One takes up to four times as long as a record."""

RECORD_BYTES = 2048
"""Restoring this much of a large value takes as long as one more record."""

OPERATION_BYTES = 100
"""The memory of the objects around a small entry, which counts as two operations."""

OVERRUN_FACTOR = 1.5
"""Large requests wait while snapshots are so far behind that the budget is exceeded by this."""

ENTRY_WORK_BYTES = 512
"""Reading and decoding an entry takes as long as replaying this much of a batch."""

CHECKS = 32
"""How often the groups are visited while the node applies `replay_bytes`."""


class ReplayBudget:
    def __init__(
        self, turn: Turn[Group], groups: Mapping[GroupId, Group], allowances: Allowances
    ) -> None:
        self._spare = allowances.spare_replay
        self._least_bytes = turn.settings.replay_bytes
        """The memory that a replay may take in any case. A small machine lowers it."""
        self._turn = turn
        self._groups = groups
        self._check_at_bytes = 0
        allowances.least_replay.follow(self._on_least_limit)

    def _on_least_limit(self, limit: int) -> None:
        self._least_bytes = min(self._turn.settings.replay_bytes, limit)

    def check(self, can_save: Callable[[Group], bool]) -> Group | None:
        """The group that should take a snapshot now, if any."""
        turn = self._turn
        if turn.applied_bytes <= self._check_at_bytes:
            return None
        groups = self._savable()
        if not self._is_exceeded(groups):
            self._check_at_bytes = turn.applied_bytes + self._least_bytes // CHECKS
            return None
        longest = max(groups, key=_cost)
        return longest if can_save(longest) else None

    def is_overrun(self) -> bool:
        """Whether entries come so much faster than snapshots that a restart would not fit."""
        if self._turn.applied_bytes <= self._check_at_bytes:
            return False
        groups = self._savable()
        size = sum(group.growth.replay_bytes for group in groups)
        return size > OVERRUN_FACTOR * max(self._least_bytes, self._spare.limit)

    def _savable(self) -> list[Group]:
        groups = self._groups.values()
        return [one for one in groups if one.replica.hosting.can_snapshot() and not one.is_unloaded]

    def _is_exceeded(self, groups: list[Group]) -> bool:
        entries = sum(group.growth.replay_entries for group in groups)
        size = sum(group.growth.replay_bytes for group in groups)
        work = sum(map(_work, groups))
        if size <= self._least_bytes and work <= self._turn.settings.replay_bytes:
            return False
        operations = entries + sum(group.growth.replay_operations for group in groups)
        saved_bytes = sum(group.snapshot.size for group in groups if group.snapshot)
        records = sum(group.growth.count_records(group.replica.size) for group in groups)
        records += saved_bytes // RECORD_BYTES
        return (
            work > BYTES_SHARE * saved_bytes
            or sum(map(_memory, groups)) > self._spare.limit
            or operations > OPERATIONS_SHARE * records
        )


def _work(group: Group) -> int:
    """The bytes of batches that would take as long to replay as the group's entries."""
    size = group.growth.replay_bytes
    return size + min(size, ENTRY_WORK_BYTES * group.growth.replay_entries)


def _cost(group: Group) -> int:
    return _work(group) + OPERATION_BYTES * group.growth.replay_operations


def _memory(group: Group) -> int:
    return group.growth.replay_bytes + OPERATION_BYTES * group.growth.replay_operations
