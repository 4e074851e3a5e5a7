"""What a node does for the peers that report a full disk (`full_node.py`).

- A purge that needs the full node for its majority frees that node's files before it commits. The
  room pays for what the node has missed. The leader keeps its copies, in case the purge is lost.
- A log without room cannot store a vote either. So while a group has no leader, a voter whose log
  has room does the same when it is asked for a purge, and the client's retry finds a leader.
- A leader that is leaving will not keep its copies. It steps down, so that a voter does this.
- A group without a majority that has room accepts only writes that free space. The reserves of its
  full members are left for those, and the end of a reserve for purges alone.
- Any other partition sends no entries to a full node that has body files. They would use up the
  reserve, which another partition may need for its purge. It does send a tiny snapshot.
- When partitions need that node again, each sends only its share of what it missed. The largest
  backlog there has the largest share, so that its purge can free room for the others.
"""

from __future__ import annotations

from collections.abc import Iterable, Iterator, Mapping, Sequence

from msgspec.structs import replace

from ...body_files import UNLIMITED
from ...errors import Code
from ...plugin import CONTROL, FOREVER, Command, Failure
from ...records import Entry, GroupId, NodeId
from ...replica import NO_DEDUP
from ...room import EXHAUSTED, PURGE_ROOM_BYTES
from ..consensus import election
from ..messages import DiskReport, FilesInUse
from ..state.full_peer import FullPeer, Share
from ..state.group import Group, Role
from ..state.log import size as entry_size
from ..state.turn import Turn
from .bodies import Bodies
from .full_node import REPORT_TTL_S, FullNode

TINY_SNAPSHOT_BYTES = 64 << 10


class FullPeers:
    """`node` is this node, which may be full too."""

    def __init__(
        self, turn: Turn[Group], groups: Mapping[GroupId, Group], bodies: Bodies, node: FullNode
    ) -> None:
        self._turn = turn
        self._groups = groups
        self._bodies = bodies
        self._node = node
        self.deadline = FOREVER
        self._refused_purges: dict[GroupId, None] = {}
        """The groups that we are leaving, and whose log has had no room for a purge."""
        self.peers: dict[NodeId, FullPeer] = {}
        """The peers whose disks are full."""

    def on_deadline(self) -> None:
        now = self._turn.port.now()
        for node in [node for node, received in self.peers.items() if received.until_s <= now]:
            del self.peers[node]
        self.deadline = min((one.until_s for one in self.peers.values()), default=FOREVER)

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
        self.peers[sender] = FullPeer(report, port.now() + REPORT_TTL_S, shares)
        self.deadline = min(self.deadline, self.peers[sender].until_s)
        for number in report.groups:
            if (group := self._groups.get(number)) is None:
                continue
            freed = self._files_of_purges(group, sender)
            self._send(group, sender, self._files_in_use(group, freed if group.voting else ()))
            was_refused = number in self._refused_purges
            self._refused_purges.pop(number, None)
            if (freed or was_refused) and group.role is Role.LEADER and not group.voting:
                self._step_down(group)

    def on_refused_proposal(self, group: Group, command: Command) -> None:
        """The full voters may lack the room to vote, or to take the entries that put a leader over
        its limit of uncommitted bytes."""
        if self.peers and (group.role is not Role.LEADER or self._needed(group)):
            self.make_room(group, command)

    def make_room(self, group: Group, command: Command) -> None:
        """Free a purge's files on the voters whose logs are exhausted."""
        if group.leader not in (group.node, None):
            return  # they would not obey us
        if not group.voting:
            if group.role is Role.LEADER and _files_freed_by(group, [command]):
                self._refused_purges[group.group] = None
            return  # we will not keep our copies
        if self._bodies.room.exhausted:
            return  # we need the room ourselves
        voters = election.other_voters(group)
        stuck = [
            node for node, one in self.peers.items() if node in voters and one.report.exhausted
        ]
        if not stuck:
            return
        message = self._files_in_use(group, _files_freed_by(group, [command]))
        for node in stuck if message.purging else ():
            self._send(group, node, message)

    def _send(self, group: Group, node: NodeId, message: FilesInUse) -> None:
        if message.purging:
            self._node.keep_copies(group.group)
        self._turn.port.send(node, message)

    def _files_in_use(self, group: Group, freed: Sequence[int]) -> FilesInUse:
        ledger = group.replica.body_files
        sizes = self._bodies.sizes(group.group)
        wanted = self._bodies.wanted.get(group.group, {})
        intact = {file: None for file in ledger.live if file in sizes and file not in wanted}
        purged = {
            file: None
            for file in freed
            if file in intact and self._bodies.is_durable(group, ledger.live[file])
        }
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
        return _files_freed_by(group, group.proposals.in_log()) if self._needed(group) else []

    def _step_down(self, group: Group) -> None:
        """Only for a live voter that has the files, and can win without our vote. It can if it has
        our removal. If none has, the live ones must be a majority of the previous configuration."""
        is_alive = self._turn.is_alive
        live = [peer for peer in group.voting_peers if is_alive(peer.node, peer.last_contact_beat)]
        successors = [peer for peer in live if peer.match >= group.configurations[-1].at]
        if not successors and 2 * len(live) > group.voters + 1:
            successors = live
        if any(not peer.incomplete for peer in successors):
            group.touch()
            group.become_follower(group.term, None)

    def _needed(self, group: Group) -> list[DiskReport]:
        """On a leader: the reports of the full voters that the roomiest majority includes."""
        full = []
        lacking = group.voters // 2 + 1
        if group.voting and self._node.is_full:
            full.append(DiskReport(True, self._node.free, exhausted=self._bodies.room.exhausted))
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
        if not self.peers and not self._node.is_full:
            return None
        group = self._groups.get(number)
        if group is None or group.role is not Role.LEADER or not self._needed(group):
            return None
        full = [
            n for n in group.members if n in self.peers or (self._node.is_full and n == group.node)
        ]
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
        share = shares.get(group.group, Share())
        whole = max(whole, share.whole)  # what we have sent lowers the room, and a purge raises it
        spent = share.spent + sum(entry_size(e) for e in entries if e.index > share.last_index)
        if spent <= whole:
            shares[group.group] = Share(whole, spent, max(share.last_index, entries[-1].index))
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
