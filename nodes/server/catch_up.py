"""Reports a starting node's progress from the time its data is loaded until it is healthy."""

from __future__ import annotations

from collections.abc import Callable
from functools import partial
from typing import NamedTuple

from ...protocols.bodies.store import Bodies
from ...protocols.raft.plugin import Raft
from ...protocols.records import GroupId
from ..start_progress import StartProgress
from ..storage.disk import MIB


class Backlog(NamedTuple):
    """What a node has yet to do."""

    entries: dict[GroupId, tuple[int, int]]
    """The applied index, and the last one that the node knows of."""
    snapshot_bytes: int
    body_bytes: int


def backlog_of(raft: Raft, bodies: Bodies) -> Backlog:
    entries = {
        number: (group.replica.applied, max(group.log.last_index, group.following.highest_commit))
        for number, group in raft.groups.items()
    }
    return Backlog(
        entries,
        sum(one.snapshot.size - one.offset for one in raft.snapshots.incoming.values()),
        sum(map(bodies.awaited_bytes, bodies.wanted)),
    )


def describe_progress(before: Backlog, now: Backlog) -> str | None:
    """None if the node has not worked on its backlog. Groups that only keep up with their clients
    do not count, or a node that is unhealthy for another reason would seem to start forever."""
    if now.snapshot_bytes not in (0, before.snapshot_bytes):
        return f"copying snapshots, {now.snapshot_bytes / MIB:,.1f} MiB left"
    if now.body_bytes not in (0, before.body_bytes):
        return f"copying message bodies, {now.body_bytes / MIB:,.1f} MiB left"
    for number, (applied, last) in before.entries.items():
        if number in now.entries and applied < now.entries[number][0] < last:
            left = sum(end - done for done, end in now.entries.values())
            return f"applying the log, {left:,} entries left"
    return None


class CatchUp:
    """`execute` runs a job on the disk thread."""

    def __init__(
        self,
        progress: StartProgress,
        backlog: Callable[[], Backlog],
        execute: Callable[[Callable[[], None], Callable[[None], None]], None],
    ) -> None:
        self._progress = progress
        self._backlog = backlog
        self._execute = execute
        self._before: Backlog | None = backlog()
        """None once the node has been healthy."""

    def poll(self, is_healthy: bool) -> None:
        before = self._before
        if before is None:
            return
        if is_healthy:
            self._before = None
            self._execute(self._progress.finish, lambda _: None)
        elif self._progress.take_turn():
            self._before = self._backlog()
            if text := describe_progress(before, self._before):
                self._execute(partial(self._progress.report, text), lambda _: None)
