"""Replaces a large snapshot when a group's state has shrunk.

A snapshot is the only way to drop an older one, and the growth of the log alone might not cause one
for long. So groups that have changed are reviewed periodically.
"""

from __future__ import annotations

from collections import deque
from collections.abc import Callable, Mapping
from typing import NamedTuple

from ...plugin import FOREVER
from ...records import GroupId, Snapshot, WriteNumber
from ..consensus.state.group import Group
from ..consensus.state.turn import Turn


class Recorded(NamedTuple):
    """A snapshot whose WAL record is durable with `write`, and the size of its predecessor."""

    write: WriteNumber
    group: GroupId
    snapshot: Snapshot
    footprint: int
    previous_bytes: int


class Reclaimer:
    """`request` asks for a snapshot of a group. Footprints are those of `Replica.footprint`."""

    def __init__(
        self, turn: Turn[Group], groups: Mapping[GroupId, Group], request: Callable[[Group], None]
    ) -> None:
        self._turn = turn
        self._groups = groups
        self._request = request
        self.deadline = FOREVER
        self.changed: dict[GroupId, int | None] = {}
        """The groups to review, with the footprint at their last review, if they have had one."""
        self.recorded: deque[Recorded] = deque()
        self._saved_footprints: dict[GroupId, int] = {}

    def start(self) -> None:
        """Call it while each state is still that of its snapshot."""
        for number, group in self._groups.items():
            self._saved_footprints[number] = group.replica.footprint()

    def on_applied(self, number: GroupId) -> None:
        if not self.changed:
            self.deadline = self._turn.port.now() + self._turn.settings.reclaim_s
        self.changed[number] = None

    def on_recorded(self, group: Group, footprint: int, previous: Snapshot | None) -> None:
        assert group.snapshot is not None
        before = previous.size if previous is not None else 0
        self.recorded.append(
            Recorded(group.growth.recorded_write, group.group, group.snapshot, footprint, before)
        )
        if group.group not in self.changed:
            self.on_applied(group.group)

    def forget(self, number: GroupId) -> None:
        self.recorded = deque(one for one in self.recorded if one.group != number)
        self._saved_footprints.pop(number, None)

    def advance(self) -> None:
        """Remove what the snapshots with a durable record have made obsolete."""
        turn = self._turn
        while self.recorded and self.recorded[0].write <= turn.durable:
            _, number, snapshot, footprint, previous_bytes = self.recorded.popleft()
            self._saved_footprints[number] = footprint
            if previous_bytes > max(turn.settings.reclaim_bytes, 2 * snapshot.size):
                turn.port.drop_older(number, snapshot)

    def on_deadline(self) -> None:
        """A group stays under review until two reviews agree, because garbage is freed in steps."""
        for number, before in list(self.changed.items()):
            group = self._groups.get(number)
            if group is None or self._review(group, before):
                del self.changed[number]
        turn = self._turn
        self.deadline = turn.port.now() + turn.settings.reclaim_s if self.changed else FOREVER

    def _review(self, group: Group, before: int | None) -> bool:
        """Return whether the group has settled."""
        replica = group.replica
        last = group.snapshot
        footprint = self.changed[group.group] = replica.footprint()
        shrunk = 2 * footprint < self._saved_footprints.get(group.group, 0)
        if shrunk and last is not None and last.size > self._turn.settings.reclaim_bytes:
            if last.index < replica.applied:
                self._request(group)
            else:
                self._saved_footprints[group.group] = footprint  # the snapshot left out garbage
        return footprint == before
