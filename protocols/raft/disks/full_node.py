"""What a node does while its own disk is full. `full_peers.py` is the other side.

It tells the other members twice a second.

- They respond with the body files that are still in use, and it deletes the rest. So a purge frees
  its space even if its log cannot take the entry.
- A leader without room for its body files hands over, even to a full peer that has written its own.
"""

from __future__ import annotations

from collections.abc import Callable, Mapping

from ... import features
from ...body_files import UNLIMITED
from ...plugin import CONTROL, FOREVER
from ...records import GroupId, NodeId
from ...versions import Versions, cluster_version
from ..consensus import election
from ..messages import DiskReport, FilesInUse
from ..state.group import Group, Role
from ..state.turn import Turn
from .bodies import Bodies

REPORT_S = 0.5
REPORT_TTL_S = 3.0

REPLACED_BYTES_MAX = 64 << 20
"""What a node deletes of files that its peers have compacted, each time that it is full. That is
enough to resume and get their successors. They still hold live bodies, so it deletes no more."""


class FullNode:
    """`poll(node)` asks a node for its versions; the response must reach `on_versions`."""

    def __init__(
        self,
        turn: Turn[Group],
        groups: Mapping[GroupId, Group],
        bodies: Bodies,
        poll: Callable[[NodeId], None],
    ) -> None:
        self._turn = turn
        self._groups = groups
        self._bodies = bodies
        self._poll = poll
        self.deadline = FOREVER
        self.removed_at: Callable[[], int] = lambda: 0
        self.users: Callable[[], tuple[int, ...]] = tuple
        """For `DiskReport`. A node with keys sets both."""
        self.is_full = False
        self._replaced_bytes = 0
        self._purging: dict[GroupId, float] = {}
        """Until when each group's purge counts as waiting. Reports go on meanwhile, although there
        may be room, or the leader would fill that room with all the entries that we missed."""
        bodies.purging = self._purging
        self._keeps_until: dict[GroupId, float] = {}
        self._told: dict[NodeId, None] = {}
        self._complete: dict[GroupId, dict[NodeId, int]] = {}
        """The operation number of each peer that has all of a group's files, since our report."""

    @property
    def free(self) -> int:
        free = self._bodies.room.free
        return 0 if free == UNLIMITED else free

    @property
    def is_purging(self) -> bool:
        """Whether a purge still waits for this node, whatever room it has freed here."""
        return bool(self._purging)

    def set_full(self, full: bool) -> None:
        self.is_full = full
        self._replaced_bytes = 0
        self.deadline = self._turn.port.now()

    def on_deadline(self) -> None:
        now = self._turn.port.now()
        self._expire_purges(now)
        is_reporting = self.is_full or bool(self._purging)
        self.deadline = now + REPORT_S if is_reporting else FOREVER
        self._complete.clear()
        if not is_reporting:
            while self._told:
                self._turn.port.send(self._told.popitem()[0], DiskReport(full=False))
            return
        control = self._groups[CONTROL]
        in_force = control.replica.moment.supports(features.DISK_REPORTS)
        contact = self._report if in_force else self._poll
        for node in control.members:
            if node != control.node:
                contact(node)
        if self._bodies.unwritten:
            for group in self._groups.values():
                if group.role is Role.LEADER:
                    self._hand_over(group)

    def _expire_purges(self, now: float) -> None:
        """If a purge was lost with its leader, the files that it freed here are needed again."""
        for number in [number for number, until_s in self._purging.items() if until_s <= now]:
            del self._purging[number]
            if number in self._groups:
                self._bodies.find_missing(self._groups[number])

    def _hand_over(self, group: Group) -> None:
        """Unwritten files prevent our snapshots, which our log and lagging followers need."""
        if election.was_turned_down(group):
            return  # each attempt holds up the purge
        if election.successor(group) not in self._turn.full_peers:
            return  # a peer with room gets every full node's leadership
        for node, received in self._turn.full_peers.items():
            if not received.report.unwritten and election.is_healthy_voter(group, node):
                group.touch()
                election.start_transfer(group, node)
                return

    def supports_reports(self, node: NodeId) -> bool:
        """Whether a peer is known to. Older leaders keep offering a snapshot that was refused."""
        in_force = self._groups[CONTROL].replica.moment.supports(features.DISK_REPORTS)
        return in_force or node in self._told

    def on_versions(self, node: NodeId, supported: Versions) -> None:
        if self.is_full and cluster_version(supported) >= features.DISK_REPORTS:
            self._report(node)

    def _report(self, node: NodeId) -> None:
        bodies = self._bodies
        sizes = {number: sum(bodies.sizes(number).values()) for number in self._groups}
        largest_first = sorted(sizes, key=sizes.__getitem__, reverse=True)
        with_files = [number for number in largest_first if sizes[number]]
        report = DiskReport(
            full=True,
            free=self.free,
            unwritten=bool(bodies.unwritten),
            groups=tuple(dict.fromkeys([*self._purging, *with_files])),
            exhausted=bodies.room.exhausted,
            log_spare=bodies.room.log_spare,
            hidden=bodies.room.uses_hidden or bodies.room.free == UNLIMITED,
            removed_at=self.removed_at(),
            users=self.users(),
        )
        self._told[node] = None
        self._turn.port.send(node, report)

    def keep_copies(self, group: GroupId) -> None:
        """We have a peer delete the files of a waiting purge. It may be asking the same of us."""
        self._keeps_until[group] = self._turn.port.now() + REPORT_TTL_S

    def on_files_in_use(self, group: Group, sender: NodeId, message: FilesInUse) -> None:
        """Any replica's applied state is committed, so no later state needs another older file."""
        keeps = self._turn.port.now() < self._keeps_until.get(group.group, -FOREVER)
        if message.purging and (keeps or group.leader not in (sender, None)):
            return  # two nodes could delete each other's copies
        ledger = group.replica.body_files
        in_use = dict.fromkeys(message.files)
        compacted = dict.fromkeys(message.origins)
        replaced = {
            number: size
            for number, size in self._bodies.sizes(group.group).items()
            if number in ledger.live
            and number <= message.number
            and number not in in_use
            and ledger.origins.get(number, number) in compacted
        }
        self._bodies.prune(group.group, message.number, in_use | replaced)
        if message.purging:
            now = self._turn.port.now()
            self._purging[group.group] = now + REPORT_TTL_S
            self.deadline = min(self.deadline, now + REPORT_S)
        member = group.members.get(sender)
        if not (self.is_full and message.complete and member is not None and member.voter):
            return
        complete = self._complete.setdefault(group.group, {})
        complete[sender] = message.number
        if 2 * len(complete) <= group.voters:
            return
        if not group.voting and self._bodies.lacking_room(group.group):
            # A copy that cannot be finished gives its room back, and starts again when it fits.
            self._bodies.prune(group.group, min(complete.values()), ())
            self._bodies.find_missing(group)
        elif replaced and self._replaced_bytes < REPLACED_BYTES_MAX:
            self._replaced_bytes += replaced.popitem()[1]
            self._bodies.prune(group.group, message.number, in_use | replaced)
            self._complete.clear()  # a file at a time, until there is room
