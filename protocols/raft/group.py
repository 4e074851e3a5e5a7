"""The Raft state of one group and its role transitions (paper figure 2 and §5).

Terms and the commit index never decrease, a node votes once per term, and a leader only appends to
its log. The message handlers are in `election.py`, `replication.py` and `membership.py`.
"""

from __future__ import annotations

import enum
from collections import deque
from collections.abc import Callable, Sequence
from typing import Any, NamedTuple

import msgspec

from ..errors import Code
from ..plugin import CONTROL, Command, Failure, GroupId, Message
from ..records import (
    CONFIGURATION,
    NOOP,
    Configuration,
    Entry,
    EntryRecord,
    GroupState,
    Member,
    NodeId,
    StateRecord,
)
from ..replica import Replica
from ..snapshot import Header
from .links import LeaderLink
from .log import Log, size
from .progress import NEVER, Progress
from .reads import Reads
from .turn import Turn
from .vote_guard import VoteGuard

Token = tuple[str, Any]
"""(plugin, token) of a proposal."""

FOREVER = float("inf")

OUTAGE_MAX_US = 1 << 52
"""What a new leader may have skipped: more than a century."""

LEADER_LOST = Failure(
    Code.LEADER_LOST, "leadership was lost before commit; retry with the same sequence number"
)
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
    """The state of one group. Public attributes are for the modules of this package."""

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
        self.vote: NodeId = state.vote if self.term == state.term else ""
        self.floor = state.floor
        self.touched = False
        self.dirty = False  # term or vote changed and not written yet
        self.state_write = 0
        self.durable_index = self.log.last_index
        self.writes: deque[list[int]] = deque()  # [write number, last index it made durable]
        self.unwritten = False
        # Volatile.
        self.role = Role.FOLLOWER
        self.leader: NodeId | None = None
        self.commit = max(base, min(state.commit, self.log.last_index))
        # Of the election timer. On a leader, of the standbys' release or the end of hibernation.
        self.deadline = FOREVER
        self.scheduled_at = FOREVER  # belongs to `Timers`
        self.deferred_commit = 0  # known to be committed in our log; see `adopt_commit`
        self.deferred_bytes = 0  # received since it was last adopted
        self.timeout_s = 0.0
        self.elections = 0  # terms started since a leader was last known
        self.contact_at = self.append_at = -FOREVER  # of the leader's last message and append
        self.paused_s = 0.0  # how late our election timers have fired since that message
        self.leader_hears_quorum = True  # as of its last heartbeat
        self.following_since = FOREVER  # the current leader, without an election timeout
        self.leader_commit = 0  # the highest commit index heard, even beyond our log
        self.missed = range(0)  # the latest entries that were committed before we received them
        self.guard = self.new_guard() if turn.restarted and self.settings.restart_grace else None
        self.overrun_heartbeats = 0  # consecutive heartbeats that commit beyond our log
        self.votes: dict[NodeId, bool] = {}
        self.time_us = state.entries[-1].time_us if state.entries else replica.time_us
        self.time_term = 0  # term of the leader that time_us came from
        self.clock_us = 0
        self.time_step_us = self.settings.time_step_us
        self.hibernating = False  # see `hibernation.py`
        self.leader_link: LeaderLink | None = None  # while hibernating as a follower
        self.time_offset_us = 0  # then, our log time minus the leader's clock
        # Real time on a partition's leader; see `clocks.py`.
        self.skipped_us = 0  # the most that log time has missed since the last mark
        self.outage_us = 0  # of the last mark, applied or not
        self.stall_us = int(self.settings.election_timeout_max_s * 1e6)  # longer ones hold reads
        # Reads wait for a mark that a transfer deferred: its index, or FOREVER until it has one.
        self.deferred_mark: float = 0
        self.postponed = False  # the proposals have waited because their turn was long
        # The last compacted configuration and all later ones. The latest is in effect (thesis
        # §4.1).
        self.configurations: list[ConfigurationEntry] = []
        self.members: dict[NodeId, Member] = {}
        self.voting = False
        self.voters = 0
        # Leader state.
        self.peers: dict[NodeId, Progress] = {}
        self.voting_peers: list[Progress] = []
        self.standbys: list[Progress] = []
        self.observers: dict[NodeId, None] = {}  # get entries only with heartbeats
        self.standby_since = 0, 0  # the log's last index and size when they were chosen
        self.first_of_term = 0  # index of the no-op that opened our term
        self.acknowledged = False  # a match index rose: recompute the commit index
        self.heartbeat_due = False
        self.heartbeat_sent = False  # to all peers, since the group last hibernated
        self.send_pending = False
        self.appended_at = 0.0
        self.uncommitted_bytes = 0
        self.reads = Reads()
        self.commands: list[Command] = []
        self.tokens: list[Token] = []
        self.proposed: dict[int, tuple[list[Command], list[Token]]] = {}
        self.transferee: NodeId | None = None
        self.last_transferee: NodeId | None = None  # in this term
        self.transfer_began_beat = 0
        self.transfer_round = 0  # the last round before the latest heartbeat of a transfer
        self.transfer_ignored_beats = 0
        """Heartbeats that the target acknowledged with a complete log, and did not campaign."""
        self.transfer_vote = (-1, 0.0)
        """The term and time of our last vote for the target of a transfer."""
        self.checked = 0
        # Growth since the last snapshot, and the write that recorded that snapshot.
        self.grown_bytes, self.saved_number = 0, replica.number
        self.recorded_write = 0
        self.rewritten_bytes = 0
        """What `copy_forward` has written since that snapshot."""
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

    def _wake(self) -> None:
        """Leave the links, and keep what they have learned meanwhile."""
        link = self.leader_link
        if link is not None:
            self.clock()
            self.contact_at, self.append_at = self.last_contact_at, self.last_append_at
            self.deadline = self.contact_at + self.timeout_s
            self.leader_link = None
            link.groups.remove(self.group)
        else:
            for peer in self.peers.values():
                peer.responded_beat, peer.hibernating = peer.last_contact_beat, False
                peer.link.groups.remove(self.group)
            self.deadline = FOREVER
            self.turn.own_link.groups.remove(self.group)
            self.turn.awake[self.group] = self
        self.hibernating = False

    @property
    def last_contact_at(self) -> float:
        """When the leader last showed that it leads this group."""
        link = self.leader_link
        return self.contact_at if link is None else link.contact_at

    @property
    def last_append_at(self) -> float:
        """When the leader last sent an append, or showed that there is nothing to append."""
        link = self.leader_link
        return self.append_at if link is None else max(self.append_at, link.current_at)

    # --- time -----------------------------------------------------------------------------------

    def clock(self) -> int:
        """The log time. On a leader it moves with the clock, by at most `time_step_us` after the
        node's last heartbeat or the last call."""
        if self.role is Role.LEADER:
            now_us = int(self.turn.port.now() * 1e6)
            step_us = now_us - self.clock_us
            if step_us > 0:
                if self._transfer_is_overdue():
                    self._skip(step_us)
                    step_us = 0
                elif step_us > self.time_step_us:
                    stalled_us = now_us - max(self.clock_us, self.turn.beat_us)
                    skipped_us = max(0, stalled_us - self.time_step_us)
                    self._skip(skipped_us)
                    step_us -= skipped_us
                self.clock_us = now_us
                self.time_us += step_us
        elif self.leader_link is not None:
            self.observe_time(self.term, self.leader_link.clock_us + self.time_offset_us)
        return self.time_us

    def _transfer_is_overdue(self) -> bool:
        """The wait for a slow target is an outage: nobody can renew, and nothing can expire."""
        return self.transferee is not None and not self.turn.is_recent(self.transfer_began_beat)

    def _skip(self, time_us: int) -> None:
        if self.group != CONTROL:
            self.skipped_us += time_us

    def real_time_lag_us(self) -> int:
        """On a leader, the most outage time that is not applied yet."""
        self.clock()
        return self.skipped_us + self.outage_us - self.replica.moment.outage_us

    def observe_time(self, term: int, time_us: int) -> None:
        """Adopt the log time sent by the leader of `term`."""
        if term > self.time_term:
            self.time_term, self.time_us = term, time_us
        elif time_us > self.time_us:
            self.time_us = time_us

    def _take_over_time(self) -> None:
        """Choose the log time from which a new leader continues.

        A heartbeat's time is used only if its sender also wrote our last entry. Another leader may
        have counted further ahead, and using its time would expire our entries' deadlines early.
        """
        log = self.log
        last_us = log.entries[-1].time_us if log.entries else self.replica.time_us
        if self.time_term != log.last_term or last_us > self.time_us:
            self.time_us = last_us
        self.time_term = self.term

    def reset_election_timer(self) -> None:
        """Start a new randomized election timeout (paper §5.2).

        Learners use it only to notice a silent leader. It doubles with each failed election: a vote
        takes two sequential disk writes, and on slow disks no candidate would finish in time
        (§5.6).
        """
        settings, port = self.settings, self.turn.port
        doubled = min(max(self.elections - 1, 0), settings.election_doublings)
        self.timeout_s = 2**doubled * port.random.uniform(
            settings.election_timeout_min_s, settings.election_timeout_max_s
        )
        timed = self.voting or self.leader is not None
        self.deadline = port.now() + self.timeout_s if timed else FOREVER

    def has_recent_leader(self) -> bool:
        """Whether to ignore vote requests because a leader is alive (thesis §4.2.3)."""
        if self.role is Role.LEADER:
            return True
        return self.turn.port.now() < self.last_contact_at + self.settings.election_timeout_min_s

    def leader_has_grace(self) -> bool:
        """On a follower, whether the leader may be only slow (`detector.py`)."""
        if self.leader is None:
            return False
        now = self.turn.port.now()
        due_at = self.last_contact_at + self.timeout_s if self.hibernating else self.deadline
        paused_s = self.paused_s + max(0.0, now - due_at)
        silent_s = now - self.last_contact_at
        return self.turn.detector.leader_has_grace(self.leader, silent_s, paused_s)

    def wait_for_leader(self) -> None:
        """Restart an election timer that has expired within the leader's grace."""
        self.paused_s += max(0.0, self.turn.port.now() - self.deadline)
        self.reset_election_timer()

    # --- configuration --------------------------------------------------------------------------

    @property
    def configuration(self) -> Configuration | None:
        return self.configurations[-1].configuration if self.configurations else None

    @property
    def may_vote(self) -> bool:
        """False until the log has a configuration above `StateRecord.floor`.

        A replica that is being refilled lacks entries that its dropped predecessor acknowledged.
        """
        if not self.floor:
            return True
        return bool(self.configurations) and self.configurations[-1][0] > self.floor

    def adopt_configuration(self) -> None:
        """Use the latest configuration in the log, committed or not (thesis §4.1)."""
        configuration = self.configuration
        members = configuration.members if configuration else ()
        self.members = {member.node: member for member in members}
        self.voters = sum(member.voter for member in members)
        self.voting = self.counts(self.node, self.incarnation) and self.may_vote
        if self.role is Role.LEADER:
            self.track_peers()

    def reconfigured(self) -> None:
        """Adopt a changed configuration, discard collected votes and adjust the election timer."""
        self.votes = {}
        self.adopt_configuration()
        self.turn.unsettled = True
        if self.role is not Role.LEADER and (self.deadline == FOREVER) is self.voting:
            self.reset_election_timer()

    def counts(self, node: NodeId, incarnation: int) -> bool:
        """Whether this incarnation of the node is a voter."""
        member = self.members.get(node)
        return (
            member is not None
            and member.voter
            and member.incarnation == incarnation
            and incarnation != 0
        )

    def track_peers(self) -> None:
        """Keep one `Progress` for every other member whose incarnation is recorded."""
        peers: dict[NodeId, Progress] = {}
        for node, member in self.members.items():
            if node == self.node or member.incarnation == 0:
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
                    window=turn.window(node),
                    link=turn.link(node),
                )
                # Ignore responses from an earlier replica on that node.
                peer.since_round = self.reads.round
                self.heartbeat_due = self.send_pending = True
            peer.voter = member.voter
            peers[node] = peer
        for node, peer in self.peers.items():
            if peers.get(node) is not peer:
                peer.forget()
        self.peers, self.standbys, self.observers = peers, [], {}
        self.voting_peers = [peer for peer in peers.values() if peer.voter]

    def quorum_value(self, own: int, of: Callable[[Progress], int]) -> int:
        """The highest value that a majority of the voters has reached.

        `own` counts only if we vote. A voter without a recorded incarnation has reached nothing.
        """
        reached = list(map(of, self.voting_peers))
        if self.voting:
            reached.append(own)
        reached.sort()
        majority = self.voters // 2 + 1
        return reached[-majority] if len(reached) >= majority else NEVER

    # --- roles ----------------------------------------------------------------------------------

    def become_follower(self, term: int, leader: NodeId | None) -> None:
        """Follow `leader` (None if unknown) in `term`. A deposed leader fails its open requests."""
        was_leader = self.role is Role.LEADER
        risen = term > self.term
        if risen:
            self.term, self.vote, self.dirty = term, "", True
        self.role = Role.FOLLOWER
        self.elections = 0 if leader is not None else self.elections + risen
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

    def become_candidate(self) -> None:
        """Start a new term and vote for ourselves (paper §5.2)."""
        self.term += 1
        self.vote = self.node
        self.dirty = True
        self.role = Role.CANDIDATE
        self.elections += 1
        self.votes = {}
        self.reset_election_timer()
        self.forget_leader()

    def become_leader(self) -> None:
        """Take the lead and append a no-op, which commits earlier entries (paper §8)."""
        log = self.log
        self._take_over_time()
        self._skip(OUTAGE_MAX_US)
        self.guard = None
        self.role, self.leader = Role.LEADER, self.node
        self.elections = 0
        self.deadline = FOREVER
        self.clock_us = int(self.turn.port.now() * 1e6)
        self.peers = {}
        self.track_peers()
        self.transferee = self.last_transferee = None
        self.uncommitted_bytes = sum(
            size(log.get(index)) for index in range(self.commit + 1, log.last_index + 1)
        )
        self.turn.start_heartbeats()
        self.turn.awake[self.group] = self
        self.first_of_term = self.lead(NOOP, b"")
        self.acknowledged = self.heartbeat_due = self.send_pending = True
        self.turn.port.led(self.group, self.node, self.term)

    def _abandon(self) -> list[tuple[Token, Failure]]:
        """Clear the leader state and return the requests to fail. Committed ones still complete."""
        for peer in self.peers.values():
            peer.forget()
        self.peers, self.voting_peers, self.standbys = {}, [], []
        self.transferee = None
        self.skipped_us = self.deferred_mark = 0
        self.heartbeat_due = self.acknowledged = self.send_pending = False
        lost: list[tuple[Token, Failure]] = []
        for index in [index for index in self.proposed if index > self.commit]:
            lost += [(token, LEADER_LOST) for token in self.proposed.pop(index)[1]]
        refused = self.not_leader()
        lost += [(token, refused) for token in self.tokens + self.reads.abandon()]
        self.commands, self.tokens = [], []
        return lost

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
        self.uncommitted_bytes += size(entry)
        self.appended_at = self.turn.port.now()
        self.send_pending = True
        self._record((entry,))
        return entry.index

    def follow(self, entries: Sequence[Entry]) -> None:
        """Append the leader's entries, truncating a conflicting tail (paper §5.3)."""
        log = self.log
        first = entries[0].index
        if first <= log.last_index:
            self.truncate(first)
        log.extend(entries)
        self.observe_time(self.term, entries[-1].time_us)
        self._record(entries)

    def adopt_commit(self) -> None:
        """Let a follower apply what appends have committed. No client waits for that, so it is
        done in batches and after the acknowledgement, for which one does wait."""
        self.commit = max(self.commit, self.deferred_commit)
        self.deferred_commit = self.deferred_bytes = 0

    def truncate(self, index: int) -> None:
        """Drop the entries from `index` on, and configurations among them."""
        self.adopt_commit()
        assert index > self.commit, f"group {self.group}: {index} is committed"
        self.log.truncate(index)
        self.checked = min(self.checked, index - 1)
        self.durable_index = min(self.durable_index, index - 1)
        for write in self.writes:
            # A pending write must not mark the replacement entries as durable.
            write[1] = min(write[1], index - 1)
        if self.configurations and self.configurations[-1][0] >= index:
            while self.configurations and self.configurations[-1][0] >= index:
                self.configurations.pop()
            self.reconfigured()

    def _record(self, entries: Sequence[Entry]) -> None:
        records, group = self.turn.records, self.group
        self.unwritten = True
        for entry in entries:
            records.append(EntryRecord(group, entry))
            if entry.kind == CONFIGURATION:
                self._remember(entry.index, entry.payload)
                self.reconfigured()

    def state_record(self) -> StateRecord:
        commit = min(self.commit, self.durable_index)
        return StateRecord(self.group, self.term, self.vote, commit, self.floor)

    def written(self, write_number: int) -> None:
        """Note that this turn's records were submitted as `write_number`."""
        if self.dirty:
            self.dirty = False
            self.state_write = write_number
        if self.unwritten:
            self.unwritten = False
            self.writes.append([write_number, self.log.last_index])

    def durable(self, write_number: int) -> None:
        """Advance `durable_index`: all writes up to `write_number` are on disk."""
        writes = self.writes
        while writes and writes[0][0] <= write_number:
            self.durable_index = max(self.durable_index, writes.popleft()[1])
            self.acknowledged = True

    def respond(self, to: NodeId, message: Message) -> None:
        """Send a response now, or later if our term is not durable yet."""
        if self.dirty or self.state_write > self.turn.durable:
            self.turn.send_when_durable(to, message)
        else:
            self.turn.port.send(to, message)
