"""Gives disk space back when a group's state shrinks.

A snapshot is the only way to drop an older one. Growth alone would not cause one after a drain, a
purge or an expiry, so groups that have changed are reviewed periodically. A review also removes
the body files that are no longer in use.
"""

from __future__ import annotations

from collections import deque
from collections.abc import Callable, Mapping
from typing import NamedTuple

from ...body_files import BodyFile
from ...plugin import FOREVER
from ...records import GroupId, Snapshot, WriteNumber
from ...replica import Replica
from ..disks.bodies import Bodies
from ..state.group import Group
from ..state.turn import Turn


class Capture(NamedTuple):
    """What a snapshot holds: its operation number, `Replica.footprint` and its body files."""

    number: int
    footprint: int
    files: Mapping[int, BodyFile]

    @classmethod
    def of(cls, replica: Replica) -> Capture:
        return cls(replica.number, replica.footprint(), dict(replica.body_files.live))


class Recorded(NamedTuple):
    """A snapshot whose WAL record is durable with `write`, and the size of its predecessor."""

    write: WriteNumber
    group: GroupId
    snapshot: Snapshot
    capture: Capture
    previous_bytes: int


class Reclaimer:
    """`request` asks for a snapshot of a group."""

    def __init__(
        self,
        turn: Turn[Group],
        groups: Mapping[GroupId, Group],
        bodies: Bodies,
        request: Callable[[Group], None],
    ) -> None:
        self._turn = turn
        self._groups = groups
        self._bodies = bodies
        self._request = request
        self.deadline = FOREVER
        self.changed: dict[GroupId, int] = {}
        """The groups to review, with the footprint at their last review."""
        self.recorded: deque[Recorded] = deque()
        self._saved_footprints: dict[GroupId, int] = {}

    def start(self) -> None:
        """Remove the files that a crash left behind. Each state is still that of its snapshot."""
        for number, group in self._groups.items():
            self._prune(number, Capture.of(group.replica))

    def on_applied(self, number: GroupId) -> None:
        if not self.changed:
            self.deadline = self._turn.port.now() + self._turn.settings.reclaim_s
        self.changed[number] = -1

    def on_recorded(self, group: Group, capture: Capture, previous: Snapshot | None) -> None:
        assert group.snapshot is not None
        before = previous.size if previous is not None else 0
        self.recorded.append(
            Recorded(group.growth.recorded_write, group.group, group.snapshot, capture, before)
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
            _, number, snapshot, capture, previous_bytes = self.recorded.popleft()
            self._prune(number, capture)
            if previous_bytes > max(turn.settings.reclaim_bytes, 2 * snapshot.size):
                turn.port.drop_older(number, snapshot)

    def _prune(self, number: GroupId, capture: Capture) -> None:
        self._saved_footprints[number] = capture.footprint
        self._bodies.prune(number, capture.number, capture.files)

    def on_deadline(self) -> None:
        """A group stays under review until two reviews agree, because garbage is freed in steps."""
        for number, before in list(self.changed.items()):
            group = self._groups.get(number)
            if group is None or self._review(group, before):
                del self.changed[number]
        turn = self._turn
        self.deadline = turn.port.now() + turn.settings.reclaim_s if self.changed else FOREVER

    def _review(self, group: Group, before: int) -> bool:
        """Return whether the group has settled."""
        replica = group.replica
        last = group.snapshot
        footprint = self.changed[group.group] = replica.footprint()
        self._bodies.remove_unused(group)
        shrunk = 2 * footprint < self._saved_footprints.get(group.group, 0)
        if shrunk and last is not None and last.size > self._turn.settings.reclaim_bytes:
            if last.index < replica.applied:
                self._request(group)
            else:
                self._saved_footprints[group.group] = footprint  # the snapshot left out garbage
        return footprint == before and not replica.body_files.shrunk
