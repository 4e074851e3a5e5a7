"""The Raft state of one group and its role transitions (paper figure 2 and §5).

Terms and the commit index never decrease, a node votes once per term, and a leader only appends to
its log. The message handlers are in the parent package.
"""

from __future__ import annotations

import enum
from collections.abc import Callable, Sequence
from typing import NamedTuple

import msgspec

from ....errors import Code
from ....plugin import CONTROL, FOREVER, Failure, GroupId, Message
from ....records import (
    CONFIGURATION,
    NOOP,
    UNSEEN,
    Configuration,
    DropRecord,
    Entry,
    EntryRecord,
    GroupState,
    Member,
    NodeId,
    Snapshot,
    SnapshotRecord,
    StateRecord,
    WriteNumber,
)
from ....replica.replica import Replica
from ....replica.snapshot import Header
from ....versions import OLDEST, cluster_version
from ..messages import RequestPreVote
from .durability import Durability
from .follower_state import FollowerState
from .growth import Growth
from .leader_state import LeaderState
from .links import LeaderLink
from .log import Log, size, total_size
from .log_clock import LogClock
from .progress import NEVER, Progress
from .proposals import Proposals, Token
from .reads import Reads
from .transfer import Transfer
from .turn import Turn
from .vote_guard import Position, VoteGuard

LEADER_LOST = Failure(
    Code.LEADER_LOST, "leadership was lost before commit; retry with the same sequence number"
)
NO_VOTE: NodeId = ""
LEAVING_DOUBLINGS = 3
"""Of a leaving node's election timeout, which then outlasts a restarted voter's grace."""
_decode_configuration = msgspec.msgpack.Decoder(Configuration).decode


class Role(enum.Enum):
    FOLLOWER = "follower"
    PRE_CANDIDATE = "pre-candidate"
    CANDIDATE = "candidate"
    LEADER = "leader"


class ConfigurationEntry(NamedTuple):
    """A configuration and the index `at` of its entry.

    `payload` keeps the original bytes: another release may encode it differently, and snapshots
    must be identical on all replicas.
    """

    at: int
    configuration: Configuration
    payload: bytes


class Group:
    """The state of one group. Other modules read it, and change it only through methods."""

    def __init__(
        self, group: GroupId, replica: Replica, state: GroupState, turn: Turn[Group]
    ) -> None:
        self.group = group
        self.replica = replica
        self.turn = turn
        self.settings = turn.settings
        self.node = turn.identity.node
        self.incarnation = turn.identity.incarnation
        # Persistent (paper, figure 2).
        self.snapshot = state.snapshot
        base, base_term = (self.snapshot.index, self.snapshot.term) if self.snapshot else (0, 0)
        self.log = Log(state.entries, base, base_term)
        self.term = max(state.term, self.log.last_term)
        self.vote: NodeId = state.vote if self.term == state.term else NO_VOTE
        self.dropped_at = state.floor
        """See `may_vote`."""
        self.disk = Durability(self.log.last_index)
        # Volatile.
        self.role = Role.FOLLOWER
        self.leader: NodeId | None = None
        self.commit = max(base, min(state.commit, self.log.last_index))
        self.acknowledged = False
        """A match index or our own durable index has risen in this turn."""
        self.touched = False
        self.hibernating = False
        """See `links.py`."""
        self.is_unloaded = False
        """Whether `replica` is an empty stand-in; see `snapshotting/unloading.py`."""
        time_us = state.entries[-1].time_us if state.entries else replica.time_us
        self.time = LogClock(time_us, self.settings, counts_outages=group != CONTROL)
        self.growth = Growth(replica.number)
        self.following = FollowerState()
        # Elections.
        self.deadline = FOREVER
        """Of the election timer. On a leader, of the standbys' release or of hibernation."""
        self.timeout_s = 0.0
        self.votes: dict[NodeId, bool] = {}
        self.guard = self.new_guard() if turn.restarted and self.settings.restart_grace else None
        self.transfer = Transfer()
        self._elections = 0
        """The terms started since a leader was last known."""
        # Members.
        self.configurations: list[ConfigurationEntry] = []
        """The last compacted one and all later ones. The latest is in effect (thesis §4.1)."""
        self.members: dict[NodeId, Member] = {}
        self.voting = False
        """Whether this replica is a voter."""
        self.voters = 0
        """The number of voters."""
        self.joint: tuple[tuple[NodeId, ...], ...] = ()
        """The old and the new voters, while a quorum needs a majority of both."""
        # On a leader.
        self.peers: dict[NodeId, Progress] = {}
        self.voting_peers: list[Progress] = []
        self.leading = LeaderState()
        self.proposals = Proposals()
        self.reads = Reads()
        if replica.header is not None:
            self.remember_configuration(replica.header)
        for entry in self.log.entries:
            if entry.kind == CONFIGURATION:
                self._remember(entry.index, entry.payload)
        self.adopt_configuration()

    def new_guard(self) -> VoteGuard:
        return VoteGuard(self.settings)

    def remember_configuration(self, header: Header) -> None:
        """Add the configuration from a snapshot header."""
        if header.configuration:
            self._remember(header.configuration_index, header.configuration)

    def _remember(self, index: int, payload: bytes) -> None:
        self.configurations.append(
            ConfigurationEntry(index, _decode_configuration(payload), payload)
        )

    def touch(self) -> None:
        """Wake this group and include it in the flush at the end of the turn. Call it before any
        change to the group."""
        if self.hibernating:
            self._wake()
        if not self.touched:
            self.touched = True
            self.turn.touched.append(self)

    def on_flushed(self) -> None:
        self.touched = False

    def hibernate_as_leader(self) -> None:
        self.hibernating = True
        self.leading.hibernate()
        ticks = self.replica.deadlines_pending()
        self.deadline = self.leading.appended_at + self.settings.tick_s if ticks else FOREVER

    def hibernate_as_follower(self, link: LeaderLink, time_us: int) -> None:
        self.hibernating = True
        self.deadline = FOREVER
        self.following.hibernate(link)
        self.time.hibernate(time_us, link.clock_us)

    def _wake(self) -> None:
        """Leave the links, and keep what they have learned meanwhile."""
        link = self.following.link
        if link is not None:
            self.clock()
            self.following.wake()
            self.deadline = self.following.last_contact_at + link.rest_s + self.timeout_s
            link.groups.remove(self.group)
        else:
            for peer in self.peers.values():
                peer.responded_beat = peer.last_contact_beat
                peer.hibernating = False
                peer.link.groups.remove(self.group)
                # After a rest, the next heartbeat can be too late to keep this contact recent.
                if peer.responded_beat == self.turn.beat - self.turn.silence_beats:
                    self.leading.request_heartbeat()
            self.deadline = FOREVER
            self.turn.own_link.groups.remove(self.group)
            self.turn.awake[self.group] = self
        self.hibernating = False

    # --- time -----------------------------------------------------------------------------------

    def clock(self) -> int:
        """The log time, brought up to date."""
        time = self.time
        if self.role is Role.LEADER:
            now_us = int(self.turn.port.now() * 1e6)
            if now_us > time.clock_us:
                if self._transfer_is_overdue():
                    time.stand_still(now_us)
                else:
                    time.advance(now_us, self.turn.rest_end_us)
        elif (link := self.following.link) is not None:
            time.observe(self.term, link.clock_us + time.offset_us)
        return time.time_us

    def _transfer_is_overdue(self) -> bool:
        """The wait for a slow target is an outage, because no entry can be appended."""
        transfer = self.transfer
        return transfer.target is not None and not self.turn.is_recent(transfer.began_beat)

    def real_time_lag_us(self) -> int:
        """On a leader, the most outage time that is not applied yet."""
        self.clock()
        return self.time.skipped_us + self.time.outage_us - self.replica.moment.outage_us

    # --- elections ------------------------------------------------------------------------------

    def set_deadline(self, at: float) -> None:
        self.deadline = at

    def reset_election_timer(self) -> None:
        """Start a new randomized election timeout (paper §5.2).

        Learners use it only to notice a silent leader. It doubles with each failed election: a vote
        takes two sequential disk writes, and on slow disks no candidate would finish in time
        (§5.6). A node that is leaving lets the voters that stay campaign first.
        """
        settings, port = self.settings, self.turn.port
        doubled = min(max(self._elections - 1, 0), settings.election_doublings)
        if self.is_leaving:
            doubled = min(doubled + LEAVING_DOUBLINGS, settings.election_doublings)
        self.timeout_s = 2**doubled * port.random.uniform(
            settings.election_timeout_min_s, settings.election_timeout_max_s
        )
        timed = self.may_campaign or self.leader is not None
        self.deadline = port.now() + self.timeout_s if timed else FOREVER

    def has_recent_leader(self) -> bool:
        """Whether to ignore vote requests because a leader is alive (thesis §4.2.3)."""
        if self.role is Role.LEADER:
            return True
        contact_at = self.following.last_contact_at
        return self.turn.port.now() < contact_at + self.settings.election_timeout_min_s

    def leader_has_grace(self) -> bool:
        """On a follower, whether the leader may be only slow (`consensus/grace.py`)."""
        if self.leader is None:
            return False
        now = self.turn.port.now()
        contact_at = self.following.last_contact_at
        link = self.following.link
        due_at = self.deadline if link is None else contact_at + link.rest_s + self.timeout_s
        paused_s = self.following.paused_s + max(0.0, now - due_at)
        return self.turn.detector.leader_has_grace(self.leader, now - contact_at, paused_s)

    def on_leader_contact(self, now: float) -> None:
        self.following.on_contact(now)
        self.deadline = now + self.timeout_s

    def vote_for(self, node: NodeId, transfer: bool = False) -> None:
        self.vote = node
        self.transfer.voted_at = self.turn.port.now() if transfer else None
        self.disk.on_state_changed()

    def count_vote(self, node: NodeId) -> bool:
        """Count a vote or a pre-vote, and return whether we have a majority."""
        self.votes[node] = True
        return self.configurations[-1].configuration.is_quorum(self.votes)

    def raise_guard(self) -> VoteGuard:
        self.guard = self.guard or self.new_guard()
        return self.guard

    def lift_guard(self) -> None:
        self.guard = None

    # --- configuration --------------------------------------------------------------------------

    @property
    def configuration(self) -> Configuration | None:
        return self.configurations[-1].configuration if self.configurations else None

    @property
    def may_vote(self) -> bool:
        """False until the log has a configuration after the one that removed an earlier replica.

        This node dropped that replica, so it lacks entries that it has acknowledged.
        """
        if not self.dropped_at:
            return True
        return bool(self.configurations) and self.configurations[-1].at > self.dropped_at

    @property
    def is_leaving(self) -> bool:
        """Whether we were a voter, and an entry that may be uncommitted removes us as a member, or
        ends a joint configuration without us."""
        if self.voting or len(self.configurations) < 2:
            return False
        previous, latest = self.configurations[-2:]
        if self.node in self.members and not previous.configuration.joint:
            return False
        was_voter = any(
            member.voter and (member.node, member.incarnation) == (self.node, self.incarnation)
            for member in previous.configuration.members
        )
        return was_voter and previous.at > self.dropped_at and latest.at > self.commit

    @property
    def may_campaign(self) -> bool:
        """Voters that lack our removal may need our vote, which their shorter logs cannot get. So
        a node that is leaving campaigns too, without counting itself (thesis §4.2.2)."""
        return self.voting or self.is_leaving

    def advertised_log(self) -> Position:
        """The last term and index that our vote requests show.

        A node that is leaving shows the index before its removal. Voters that have the removal can
        elect one of themselves, and their vote guards must not wait for this node. The term is the
        real one, so every voter that lacks the removal and is behind can support it.
        """
        index = self.configurations[-1].at - 1 if self.is_leaving else self.log.last_index
        return self.log.last_term, index

    def pre_vote_request(self) -> RequestPreVote:
        last_term, last_index = self.advertised_log()
        return RequestPreVote(self.group, self.term + 1, last_index, last_term)

    def other_voters(self) -> list[NodeId]:
        """The other voters whose incarnation is recorded."""
        return [
            member.node
            for member in self.members.values()
            if member.voter and member.incarnation != UNSEEN and member.node != self.node
        ]

    def is_healthy_voter(self, node: NodeId) -> bool:
        """Whether a peer of this leader votes, responded recently and is nearly caught up."""
        peer = self.peers.get(node)
        if peer is None or not peer.voter or peer.rolled_back:
            return False
        is_close = peer.match >= self.log.last_index - self.settings.promotion_entries
        return is_close and self.turn.is_recent(peer.last_contact_beat)

    def is_complete(self) -> bool:
        application = self.turn.application
        return application.data.is_complete(self.group) and application.can_serve(self.group)

    @property
    def is_below_oldest(self) -> bool:
        """Whether the next entry would be applied under the rules of a version that no node runs.

        A partition's configuration lists no versions until they rise. Its replica knows them.
        """
        replica = self.replica
        has_risen = replica.versions and replica.moment.cluster_version >= OLDEST
        return not has_risen and self._logged_version < OLDEST

    def holds_proposals(self) -> bool:
        """Whether commands must wait, for an outage to be recorded or for the version to rise."""
        return bool(self.time.skipped_us) or self.is_below_oldest

    def adopt_configuration(self) -> None:
        """Use the latest configuration in the log, committed or not (thesis §4.1)."""
        configuration = self.configuration
        members = configuration.members if configuration else ()
        self._logged_version = cluster_version(configuration.plugins) if configuration else 1
        self.members = {member.node: member for member in members}
        self.voters = sum(member.voter for member in members)
        self.joint = configuration.joint if configuration else ()
        self.voting = self.counts(self.node, self.incarnation) and self.may_vote
        if self.role is Role.LEADER:
            self.track_peers()

    def reconfigured(self) -> None:
        """Adopt a changed configuration, discard collected votes and adjust the election timer."""
        self.votes = {}
        self.adopt_configuration()
        self.turn.unsettled = True
        # Start the timer of a new voter, or reconsider that of a node without a vote.
        if self.role is not Role.LEADER and (self.deadline == FOREVER) is self.voting:
            self.reset_election_timer()

    def counts(self, node: NodeId, incarnation: int) -> bool:
        """Whether this incarnation of the node is a voter."""
        member = self.members.get(node)
        return (
            member is not None
            and member.voter
            and member.incarnation == incarnation
            and incarnation != UNSEEN
        )

    def track_peers(self) -> None:
        """Keep one `Progress` for every other member whose incarnation is recorded."""
        peers: dict[NodeId, Progress] = {}
        for node, member in self.members.items():
            if node == self.node or member.incarnation == UNSEEN:
                continue
            peer = self.peers.get(node)
            if peer is None or peer.incarnation != member.incarnation:
                turn = self.turn
                peer = Progress(
                    node,
                    member.incarnation,
                    member.voter,
                    next_index=self.log.last_index + 1,
                    beat=turn.beat,
                    node_inflight=turn.inflight(node),
                    link=turn.link(node),
                )
                # Ignore responses from an earlier replica on that node.
                peer.since_round = self.reads.round
                self.leading.request_heartbeat()
            peer.voter = member.voter
            peers[node] = peer
        for node, peer in self.peers.items():
            if peers.get(node) is not peer:
                peer.forget()
        self.peers = peers
        self.leading.on_peers_changed()
        self.voting_peers = [peer for peer in peers.values() if peer.voter]

    def quorum_value(self, own: int, of: Callable[[Progress], int]) -> int:
        """The highest value that a majority of the voters has reached.

        `own` counts only if we vote. A voter without a recorded incarnation has reached nothing.
        """
        if self.joint:
            return self._joint_quorum_value(own, of)
        reached = list(map(of, self.voting_peers))
        if self.voting:
            reached.append(own)
        reached.sort()
        majority = self.voters // 2 + 1
        return reached[-majority] if len(reached) >= majority else NEVER

    def _joint_quorum_value(self, own: int, of: Callable[[Progress], int]) -> int:
        reached = {peer.node: of(peer) for peer in self.voting_peers}
        if self.voting:
            reached[self.node] = own
        return min(
            sorted((reached.get(node, NEVER) for node in voters), reverse=True)[len(voters) // 2]
            for voters in self.joint
        )

    @property
    def majority(self) -> int:
        """Every quorum has at least this many voters."""
        return max(map(len, self.joint), default=self.voters) // 2 + 1

    # --- roles ----------------------------------------------------------------------------------

    def become_follower(self, term: int, leader: NodeId | None) -> None:
        """Follow `leader` (None if unknown) in `term`. A deposed leader fails its open requests."""
        was_leader = self.role is Role.LEADER
        risen = term > self.term
        if risen:
            self.term = term
            self.vote_for(NO_VOTE)
        self.role = Role.FOLLOWER
        self._elections = 0 if leader is not None else self._elections + risen
        self.reset_election_timer()
        lost: list[tuple[Token, Failure]] = []
        if was_leader:
            self.turn.leading -= 1
            del self.turn.awake[self.group]
            lost = self._abandon()
        changed = leader != self.leader or (risen and leader is not None)
        self.leader = leader
        if changed:
            self.turn.port.led(self.group, leader, self.term)
        for (plugin, token), failure in lost:
            self.turn.port.failed(plugin, self.group, token, failure)

    def forget_leader(self) -> None:
        self.adopt_commit()
        self.turn.unsettled = True
        if self.leader is not None:
            self.leader = None
            self.turn.port.led(self.group, None, self.term)

    def become_pre_candidate(self) -> None:
        """Enter the pre-vote phase, which does not change the term (thesis §9.6)."""
        self.role = Role.PRE_CANDIDATE
        self.votes = {}
        self.reset_election_timer()
        self.forget_leader()

    def become_candidate(self, transfer: bool) -> None:
        """Start a new term and vote for ourselves (paper §5.2)."""
        self.term += 1
        self.vote_for(self.node, transfer)
        self.role = Role.CANDIDATE
        self._elections += 1
        self.votes = {}
        self.reset_election_timer()
        self.forget_leader()

    def become_leader(self) -> None:
        """Take the lead and append a no-op, which commits earlier entries (paper §8)."""
        log = self.log
        last_us = log.entries[-1].time_us if log.entries else self.replica.time_us
        self.time.take_over(self.term, log.last_term, last_us, int(self.turn.port.now() * 1e6))
        self.guard = None
        self.role = Role.LEADER
        self.leader = self.node
        self._elections = 0
        self.deadline = FOREVER
        self.peers = {}
        self.track_peers()
        self.transfer.on_elected()
        self.turn.start_heartbeats()
        self.turn.awake[self.group] = self
        first = self.lead(NOOP, b"")
        self.leading.begin_term(first, total_size(log.between(self.commit + 1, first)))
        self.acknowledged = True
        self.turn.port.led(self.group, self.node, self.term)

    def _abandon(self) -> list[tuple[Token, Failure]]:
        """Clear the leader state and return the requests to fail. Committed ones still complete."""
        for peer in self.peers.values():
            peer.forget()
        self.peers = {}
        self.voting_peers = []
        self.acknowledged = False
        self.leading.end_term()
        self.transfer.end()
        self.time.step_down()
        lost = [(token, LEADER_LOST) for token in self.proposals.take_after(self.commit)]
        _, waiting = self.proposals.take_waiting()
        refused = self.not_leader()
        return lost + [(token, refused) for token in waiting + self.reads.abandon()]

    def not_leader(self) -> Failure:
        leader = self.leader if self.leader != self.node else None
        text = f"the leader is {leader}" if leader else "no leader is known here; retry"
        return Failure(Code.NOT_LEADER, text, (leader,) if leader else ())

    # --- the log --------------------------------------------------------------------------------

    def lead(self, kind: int, payload: bytes) -> int:
        """Append an entry as leader and return its index."""
        self.touch()
        log = self.log
        entry = Entry(log.last_index + 1, self.term, self.clock(), kind, payload)
        log.append(entry)
        self.leading.on_appended(size(entry), self.turn.port.now())
        self._record((entry,))
        return entry.index

    def begin_log(self, first: Entry) -> None:
        """Append the entry that is the same on all initial members."""
        self.term = max(self.term, 1)
        self.disk.on_state_changed()
        self.follow((first,))

    def follow(self, entries: Sequence[Entry]) -> None:
        """Append the leader's entries, truncating a conflicting tail (paper §5.3)."""
        log = self.log
        first = entries[0].index
        if first <= log.last_index:
            self.truncate(first)
        log.extend(entries)
        self.time.observe(self.term, entries[-1].time_us)
        self._record(entries)

    def adopt_commit(self) -> None:
        """Let a follower apply what appends have committed. No client waits for that, so it is
        done in batches and after the acknowledgement, for which one does wait."""
        self.commit = max(self.commit, self.following.take_deferred_commit())

    def raise_commit(self, index: int) -> None:
        if index > self.commit:
            self.commit = index

    def set_acknowledged(self, acknowledged: bool) -> None:
        self.acknowledged = acknowledged

    def truncate(self, index: int) -> None:
        """Drop the entries from `index` on, and configurations among them."""
        self.adopt_commit()
        assert index > self.commit, f"group {self.group}: {index} is committed"
        self.log.truncate(index)
        self.disk.truncate(index - 1)
        if self.configurations and self.configurations[-1].at >= index:
            while self.configurations and self.configurations[-1].at >= index:
                self.configurations.pop()
            self.reconfigured()

    def _record(self, entries: Sequence[Entry]) -> None:
        records = self.turn.records
        self.disk.on_entries_recorded()
        for entry in entries:
            records.append(EntryRecord(self.group, entry))
            if entry.kind == CONFIGURATION:
                self._remember(entry.index, entry.payload)
                self.reconfigured()

    # --- snapshots ------------------------------------------------------------------------------

    def record_snapshot(self, snapshot: Snapshot) -> None:
        """Record a durable snapshot in the WAL, with the write at the end of this turn."""
        self.snapshot = snapshot
        self.turn.records.append(SnapshotRecord(self.group, snapshot))
        self.growth.on_snapshot_recorded(self.turn.written + 1)
        self.touch()

    def unload(self, stand_in: Replica) -> None:
        self.replica = stand_in
        self.is_unloaded = True
        self.turn.port.changed(self.group)

    def reload(self, replica: Replica) -> None:
        """End `unload` with a replica that has applied the same entries as the freed one."""
        assert replica.applied == self.replica.applied, self.group
        self.replica = replica
        self.is_unloaded = False
        self.turn.port.changed(self.group)
        self.touch()

    def install_snapshot(self, snapshot: Snapshot, replica: Replica) -> None:
        """Switch to a received snapshot, already durable, and the replica restored from it.

        Later entries are kept only if the log contains the snapshot's last entry (paper §7).
        """
        assert snapshot.index > self.commit and replica.header is not None
        log = self.log
        if log.term_at(snapshot.index) == snapshot.term:
            log.trim(snapshot.index)
        else:
            log.reset(snapshot.index, snapshot.term)
            self.turn.records.append(DropRecord(self.group))  # keeps the term and the vote
            self.disk.truncate(0)
        self.record_snapshot(snapshot)
        self.disk.on_entries_recorded()
        self.replica = replica
        self.is_unloaded = False
        self.turn.port.changed(self.group)
        self.commit = snapshot.index
        self.time.on_snapshot(replica.time_us)
        self.growth.on_snapshot_taken(replica.number)
        self.growth.on_saving()
        later = [entry for entry in self.configurations if snapshot.index < entry.at]
        self.configurations = []
        self.remember_configuration(replica.header)
        self.configurations += later if log.entries else []
        self.reconfigured()
        for plugin, token in self.proposals.take_after(0):
            self.turn.port.failed(plugin, self.group, token, LEADER_LOST)

    # --- the disk -------------------------------------------------------------------------------

    def state_record(self) -> StateRecord:
        commit = min(self.commit, self.disk.index)
        return StateRecord(self.group, self.term, self.vote, commit, self.dropped_at)

    def store_commit(self) -> WriteNumber:
        """Record the commit index with this turn's write, and return the number of that write."""
        self.touch()
        self.disk.store_commit()
        return self.turn.written + 1

    def is_applied_durable(self) -> bool:
        """Whether every applied entry is on our own disk. The others may commit without us."""
        return self.disk.index >= self.replica.applied

    def may_have_committed(self, index: int) -> bool:
        """Whether our copy of a recent entry may have counted towards its commit."""
        return self.voting and index not in self.following.missed

    def is_state_durable(self) -> bool:
        """Whether our term and vote are on disk."""
        return not self.disk.has_new_state and self.disk.state_write <= self.turn.durable

    def respond(self, to: NodeId, message: Message) -> None:
        """Send a response now, or later if our term is not durable yet."""
        if self.is_state_durable():
            self.turn.port.send(to, message)
        else:
            self.turn.send_when_durable(to, message)
