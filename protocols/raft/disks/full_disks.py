"""What the nodes do for each other while disks are full.

A full node tells the other members twice a second.

- They respond with the body files that are still in use, and it deletes the rest. So a purge frees
  its space even if its log cannot take the entry.
- A purge that needs the full node for its majority frees that node's files before it commits. The
  room pays for what the node has missed. The leader keeps its copies, in case the purge is lost.
- A log without room cannot store a vote either. So while a group has no leader, a replica with room
  that is asked for a purge does the same, and the client's retry finds a leader.
- A group without a majority that has room accepts only writes that free space. The reserves of its
  full members are left for those, and the end of a reserve for purges alone.
- Any other partition sends no entries to a full node that has body files. They would use up the
  reserve, which another partition may need for its purge. It does send a tiny snapshot.
- When partitions need that node again, each sends only its share of what it missed. The largest
  backlog there has the largest share, so that its purge can free room for the others.
- A leader without room for its body files hands over, even to a full peer that has written its own.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from typing import NamedTuple

from msgspec.structs import replace

from ... import features
from ...body_files import UNLIMITED
from ...errors import Code
from ...plugin import CONTROL, FOREVER, Command, Failure
from ...records import Entry, GroupId, NodeId
from ...replica import NO_DEDUP
from ...room import EXHAUSTED, PURGE_ROOM_BYTES
from ...versions import Versions, cluster_version
from ..consensus import election
from ..messages import DiskReport, FilesInUse
from ..state.group import Group, Role
from ..state.log import size as entry_size
from ..state.turn import Turn
from .bodies import Bodies

REPORT_S = 0.5
REPORT_TTL_S = 3.0

REPLACED_BYTES_MAX = 64 << 20
"""What a node deletes of files that its peers have compacted, each time that it is full. That is
enough to resume and get their successors. They still hold live bodies, so it deletes no more."""

TINY_SNAPSHOT_BYTES = 64 << 10


class _Share(NamedTuple):
    """A partition may send `whole` bytes, and the entries up to `last_index` have `spent` some.

    `refused_at` is the peer's next index when entries last exceeded them.
    """

    whole: int = 0
    spent: int = 0
    last_index: int = 0
    refused_at: int = 0


class _Received(NamedTuple):
    report: DiskReport
    until_s: float
    shares: dict[GroupId, _Share]


class FullDisks:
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
        self.peers: dict[NodeId, _Received] = {}
        """The peers whose disks are full."""
        self._full = False
        self._replaced_bytes = 0
        self._purging: dict[GroupId, float] = {}
        """Until when each group's purge counts as waiting. Reports go on meanwhile, although there
        may be room, or the leader would fill that room with all the entries that we missed."""
        bodies.purging = self._purging
        self._told: dict[NodeId, None] = {}
        self._complete: dict[GroupId, dict[NodeId, int]] = {}
        """The operation number of each peer that has all of a group's files, since our report."""

    @property
    def _free(self) -> int:
        free = self._bodies.room.free
        return 0 if free == UNLIMITED else free

    # --- as the full node ---

    @property
    def is_purging(self) -> bool:
        """Whether a purge still waits for this node, whatever room it has freed here."""
        return bool(self._purging)

    def set_full(self, full: bool) -> None:
        self._full = full
        self._replaced_bytes = 0
        self.deadline = self._turn.port.now()

    def on_deadline(self) -> None:
        now = self._turn.port.now()
        for node in [node for node, received in self.peers.items() if received.until_s <= now]:
            del self.peers[node]
        self._expire_purges(now)
        is_reporting = self._full or bool(self._purging)
        self.deadline = now + REPORT_S if is_reporting or self.peers else FOREVER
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
        if election.successor(group) not in self.peers:
            return  # a peer with room gets every full node's leadership
        for node, received in self.peers.items():
            if not received.report.unwritten and election.is_healthy_voter(group, node):
                group.touch()
                election.start_transfer(group, node)
                return

    def supports_reports(self, node: NodeId) -> bool:
        """Whether a peer is known to. Older leaders keep offering a snapshot that was refused."""
        in_force = self._groups[CONTROL].replica.moment.supports(features.DISK_REPORTS)
        return in_force or node in self._told

    def on_versions(self, node: NodeId, supported: Versions) -> None:
        if self._full and cluster_version(supported) >= features.DISK_REPORTS:
            self._report(node)

    def _report(self, node: NodeId) -> None:
        bodies = self._bodies
        sizes = {number: sum(bodies.sizes(number).values()) for number in self._groups}
        largest_first = sorted(sizes, key=sizes.__getitem__, reverse=True)
        with_files = [number for number in largest_first if sizes[number]]
        report = DiskReport(
            full=True,
            free=self._free,
            unwritten=bool(bodies.unwritten),
            groups=tuple(dict.fromkeys([*self._purging, *with_files])),
            exhausted=bodies.room.exhausted,
            log_spare=bodies.room.log_spare,
            hidden=bodies.room.hidden or bodies.room.free == UNLIMITED,
        )
        self._told[node] = None
        self._turn.port.send(node, report)

    def on_files_in_use(self, group: Group, sender: NodeId, message: FilesInUse) -> None:
        """Any replica's applied state is committed, so no later state needs another older file."""
        stands_in = group.leader is None and sender not in self.peers
        if message.purging and sender != group.leader and not stands_in:
            return  # an old and a new leader could delete each other's copies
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
        if not (self._full and message.complete and member is not None and member.voter):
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

    # --- as its peer ---

    def on_report(self, sender: NodeId, report: DiskReport) -> None:
        port = self._turn.port
        if not report.full:
            self.peers.pop(sender, None)
            return
        last = self.peers.get(sender)
        has_same_first = last is not None and last.report.groups[:1] == report.groups[:1]
        shares = last.shares if last is not None and has_same_first else {}
        if last is not None and _log_room(report) > _log_room(last.report):
            shares = {number: share for number, share in shares.items() if not share.refused_at}
        self.peers[sender] = _Received(report, port.now() + REPORT_TTL_S, shares)
        self.deadline = min(self.deadline, port.now() + REPORT_S)
        for number in report.groups:
            if (group := self._groups.get(number)) is not None:
                port.send(sender, self._files_in_use(group, self._files_of_purges(group, sender)))

    def on_refused_proposal(self, group: Group, command: Command) -> None:
        """Free a purge's files on the voters that may lack the room to vote, or to take the
        entries that put a leader over its limit of uncommitted bytes."""
        if self._full or not group.voting:
            return  # we may not keep our copies
        if group.role is Role.LEADER and not self._needed(group):
            return
        voters = election.other_voters(group)
        stuck = [
            node for node, one in self.peers.items() if node in voters and one.report.exhausted
        ]
        if not stuck:
            return
        message = self._files_in_use(group, _files_freed_by(group, [command]))
        for node in stuck if message.purging else ():
            self._turn.port.send(node, message)

    def _files_in_use(self, group: Group, freed: Sequence[int]) -> FilesInUse:
        ledger = group.replica.body_files
        sizes = self._bodies.sizes(group.group)
        wanted = self._bodies.wanted.get(group.group, {})
        intact = {file: None for file in ledger.live if file in sizes and file not in wanted}
        purged = {file: None for file in freed if file in intact}
        return FilesInUse(
            group.group,
            group.replica.number,
            files=tuple(file for file in ledger.live if file not in purged),
            complete=len(intact) == len(ledger.live),
            origins=tuple(origin for file, origin in ledger.origins.items() if file not in purged),
            purging=bool(purged),
        )

    def _files_of_purges(self, group: Group, node: NodeId) -> list[int]:
        """On a leader: the files of the purges that may be waiting for this full node."""
        member = group.members.get(node)
        if group.role is not Role.LEADER or member is None or not member.voter:
            return []
        if not group.voting or not self._needed(group):
            return []  # a leader that is leaving will not keep its copies
        return _files_freed_by(group, group.proposals.in_log())

    def _needed(self, group: Group) -> list[DiskReport]:
        """On a leader: the reports of the full voters that the roomiest majority includes."""
        full = []
        lacking = group.voters // 2 + 1
        if group.voting and self._full:
            full.append(DiskReport(True, self._free, exhausted=self._bodies.room.exhausted))
        elif group.voting:
            lacking -= 1
        for peer in group.voting_peers:
            if peer.node in self.peers:
                full.append(self.peers[peer.node].report)
            elif self._turn.is_alive(peer.node, peer.last_contact_beat):
                lacking -= 1
        full.sort(key=lambda report: (report.exhausted, -report.free))
        return full[: max(0, lacking)]

    def majority_room(self, group: Group) -> int:
        """The free bytes that a majority has, or `UNLIMITED` if it is not full."""
        return min((report.free for report in self._needed(group)), default=UNLIMITED)

    def is_exhausted(self, group: Group) -> bool:
        return any(report.exhausted for report in self._needed(group))

    def refusal(self, number: GroupId) -> Failure | None:
        """The response to writes that free no space, if the group needs a full replica."""
        if not self.peers and not self._full:
            return None
        group = self._groups.get(number)
        if group is None or group.role is not Role.LEADER or not self._needed(group):
            return None
        full = [n for n in group.members if n in self.peers or (self._full and n == group.node)]
        text = f"disk full on {', '.join(full)}; purge a queue or free some space"
        return Failure(Code.DISK_FULL, text, (EXHAUSTED,) if self.is_exhausted(group) else ())

    def is_spared(self, group: Group, node: NodeId) -> bool:
        """Whether a full peer gets no entries. Group 0 goes on longer, because it ends moves."""
        report, _, shares = self.peers[node]
        if not report.groups or (group.group == CONTROL and not report.exhausted):
            return False
        if _gains_room(group, node, report):
            return False
        if not self._needed(group):
            shares.pop(group.group, None)
            return True
        peer = group.peers[node]
        if peer.sending is not None:
            # A transfer that has begun must end, or it would hold one of the peer's few slots.
            return not peer.sending.received and not self.snapshot_fits(group, node)
        share = shares.get(group.group)
        if share is None or share.refused_at != peer.next or peer.next > group.log.base:
            return False
        usable = group.snapshot is not None and group.snapshot.index >= peer.next
        return not (usable and self.snapshot_fits(group, node))

    def snapshot_fits(self, group: Group, node: NodeId, missed: float = FOREVER) -> bool:
        """Whether to send the snapshot in place of about `missed` bytes of entries.

        One that takes most of the room is sent only if the entries would take more.
        """
        report = self.peers[node].report
        if group.snapshot is None:
            return False
        size = group.snapshot.size
        if not _is_favored(group, report):
            return size <= self._small_share(report.free) or _gains_room(group, node, report)
        if report.hidden:
            return size <= missed  # the peer refuses one that does not fit
        return size <= report.free // 2 or size <= min(missed, report.free - PURGE_ROOM_BYTES)

    def charge(self, group: Group, node: NodeId, entries: Sequence[Entry]) -> bool:
        """Take missed entries from the group's share, or return False if they exceed it.

        One write that finds no room holds up a node's whole log, and so every purge.
        """
        report, _, shares = self.peers[node]
        if not entries or not report.groups or group.group == CONTROL:
            return True
        room = _log_room(report)
        whole = room * 3 // 4 if group.group == report.groups[0] else self._small_share(room)
        share = shares.get(group.group, _Share())
        whole = max(whole, share.whole)  # what we have sent lowers the room, and a purge raises it
        spent = share.spent + sum(entry_size(e) for e in entries if e.index > share.last_index)
        if spent <= whole:
            shares[group.group] = _Share(whole, spent, max(share.last_index, entries[-1].index))
        else:
            shares[group.group] = share._replace(refused_at=group.peers[node].next)
        return spent <= whole

    def _small_share(self, room: int) -> int:
        return room // (8 * len(self._groups))


def _files_freed_by(group: Group, commands: Iterable[Command]) -> list[int]:
    return group.replica.files_freed_by(list(_without_applied(group, commands)))


def _without_applied(group: Group, commands: Iterable[Command]) -> Iterator[Command]:
    """Leave out the retries of operations that were applied."""
    for command in commands:
        window = group.replica.windows.get(command.client)
        if window is None:
            yield command
            continue
        for sequence, operation in zip(command.sequences, command.operations, strict=True):
            is_done = sequence < window.done_below or sequence in window.responses
            if sequence == NO_DEDUP or not is_done:
                yield replace(command, sequences=[sequence], operations=[operation])


def _log_room(report: DiskReport) -> int:
    return report.free + report.log_spare


def _is_favored(group: Group, report: DiskReport) -> bool:
    """Whether its snapshot may take the peer's room. A waiting proposal may be a purge."""
    if not report.groups or group.group in (CONTROL, report.groups[0]):
        return True
    return group.group in report.groups and bool(group.proposals.appended)


def _gains_room(group: Group, node: NodeId, report: DiskReport) -> bool:
    """Whether a peer lacks a tiny snapshot, as after a cache was cleared. Its own may be large."""
    snapshot = group.snapshot
    if snapshot is None or report.exhausted or group.replica.body_files.live:
        return False
    tiny = snapshot.size <= min(TINY_SNAPSHOT_BYTES, report.free // 2)
    return tiny and group.peers[node].match < snapshot.index
