"""Bounds the memory that the logs of all groups take together.

An entry that is applied and on disk stays in memory only for a follower that responds and will soon
need it. Beyond the node's share, the longest logs give up those too. A follower then gets them from
disk (`consensus/catch_up.py`).
"""

from __future__ import annotations

from collections.abc import Mapping

from ...allowances import Allowance
from ...records import GroupId
from ..consensus.state.group import Group
from ..consensus.state.log import total_size
from ..settings import Settings
from . import compaction


class LogMemory:
    """`kept_bytes` of each log stay in memory, even if no follower is known to need them."""

    def __init__(
        self, settings: Settings, groups: Mapping[GroupId, Group], allowance: Allowance
    ) -> None:
        self.kept_bytes = min(settings.replicated_tail_bytes, settings.tail_bytes)
        self._settings = settings
        self._groups = groups
        self._allowance = allowance
        allowance.follow(self._on_limit)
        allowance.count(self._total_bytes)

    def _on_limit(self, limit: int) -> None:
        """Half of the share is left for the followers that lag."""
        settings = self._settings
        per_group = limit // 2 // len(self._groups)
        self.kept_bytes = min(settings.replicated_tail_bytes, settings.tail_bytes, per_group)

    def trim(self, group: Group) -> None:
        """Evict entries after a group's log has grown beyond `kept_bytes`."""
        log = group.log
        if log.bytes > self._settings.tail_bytes:
            compaction.trim(group, self._settings.tail_bytes)
        else:
            compaction.trim_replicated(group, self.kept_bytes)
        if log.bytes > self.kept_bytes:
            self._enforce_share()

    def _enforce_share(self) -> None:
        excess = self._total_bytes() - self._allowance.limit
        if excess <= 0:
            return
        for group in sorted(self._groups.values(), key=lambda one: -one.log.bytes):
            before = group.log.bytes
            compaction.trim(group, int(max(0, before - excess)))
            excess -= before - group.log.bytes
            if excess <= 0:
                return

    def is_disk_behind(self) -> bool:
        """Whether applied entries that wait for this node's disk fill the share.

        Followers can commit without their leader's disk, so nothing else would bound them.
        """
        if self._total_bytes() <= self._allowance.limit:
            return False
        unwritten = [
            total_size(group.log.between(group.disk.index + 1, group.replica.applied))
            for group in self._groups.values()
            if group.log.base <= group.disk.index < group.replica.applied
        ]
        return sum(unwritten) > self._allowance.limit

    def _total_bytes(self) -> int:
        return sum([group.log.bytes for group in self._groups.values()])
