"""Creates, reconfigures and drops this node's replicas on behalf of the placement plugin.

Dropping a replica loses entries that it acknowledged. Its term and vote are therefore kept, and a
later replica of the group may not vote until it has a newer configuration (`Group.may_vote`).
"""

from __future__ import annotations

from collections.abc import Callable, Collection, Iterable, Iterator, Mapping, Sequence

from ..plugin import CONTROL, ClientId, Failure
from ..records import (
    Configuration,
    DropRecord,
    GroupId,
    GroupState,
    Member,
    NodeId,
    StateRecord,
)
from ..replica.replica import Replicas
from ..versions import Stage
from .consensus import joint, membership, transfer
from .consensus.state.group import Group, Role
from .consensus.state.progress import NEVER
from .consensus.state.turn import Turn
from .joining.upgrades import Upgrades
from .log_reads import LogReads, OnEntries
from .snapshotting import compaction
from .snapshotting.digests import Digests
from .snapshotting.snapshots import Snapshots


class HostedGroups:
    """Implements `placement.groups.Groups`. `dormant` holds what is kept of dropped replicas."""

    def __init__(
        self,
        turn: Turn[Group],
        groups: dict[GroupId, Group],
        replicas: Replicas,
        snapshots: Snapshots,
        digests: Digests,
        upgrades: Upgrades,
        log_reads: LogReads,
    ) -> None:
        self._turn = turn
        self._groups = groups
        self._replicas = replicas
        self._snapshots = snapshots
        self._digests = digests
        self._upgrades = upgrades
        self._log_reads = log_reads
        self.heartbeat_s = turn.settings.heartbeat_s
        self.may_lead = turn.application.may_lead
        self.dormant: dict[GroupId, GroupState] = {}
        self.avoids_leading: Callable[[NodeId], bool] = lambda _: False

    # --- replicas ---

    def held(self) -> list[GroupId]:
        return list(self._groups)

    def current(self) -> bool:
        """Whether group 0 has a leader and is applied here up to a commit of that leader's term.

        Otherwise the local placement table may be long out of date.
        """
        control = self._groups[CONTROL]
        known = control.leader is not None and control.log.term_at(control.commit) == control.term
        return known and control.replica.applied >= control.commit

    def unknown(self, group: GroupId) -> bool:
        """Whether this node has never held the group."""
        return group not in self._groups and group not in self.dormant

    def begin(self, group: GroupId) -> None:
        """Create an empty replica for the leader to fill."""
        assert group not in self._groups, group
        state = self.dormant.pop(group, None) or GroupState(entries=[])
        replica = self._replicas[group] = self._replicas.make(group)
        made = Group(group, replica, state, self._turn)
        self._groups[group] = made
        self._turn.port.changed(group)
        for number in sorted(self._groups):  # sort in place: the dict is shared
            self._groups[number] = self._groups.pop(number)
        made.touch()
        self._turn.application.data.on_opened(made)

    def bootstrap(self, group: GroupId, configuration: Configuration, at_once: bool) -> None:
        """Create a replica with the group's first entry, which is the same on all initial members.

        With `at_once`, campaign as soon as the others have had time to create theirs.
        """
        assert self.unknown(group), group
        self.begin(group)
        made, settings = self._groups[group], self._turn.settings
        payload = membership.encode(configuration)
        made.begin_log(membership.first_entry(payload))
        if at_once and made.voting:
            made.set_deadline(self._turn.port.now() + 2 * settings.heartbeat_s)

    def drop(self, group: GroupId, dropped_at: int) -> None:
        """Drop the replica. The committed configuration at `dropped_at` excludes this node."""
        gone = self._groups.pop(group)
        gone.touch()
        assert gone.configuration is None or gone.configurations[-1].at <= dropped_at, (
            group,
            dropped_at,
        )
        if gone.role is Role.LEADER:
            gone.become_follower(gone.term, None)
        elif gone.leader is not None:
            self._turn.port.led(group, None, gone.term)
        self._snapshots.released.append(self._replicas.pop(group).release())
        self._snapshots.forget(group)
        self._digests.forget(group)
        dropped_at = max(dropped_at, gone.dropped_at)
        self.dormant[group] = GroupState(gone.term, gone.vote, floor=dropped_at)
        turn = self._turn
        turn.touched = [touched for touched in turn.touched if touched is not gone]
        turn.writing = [writing for writing in turn.writing if writing is not gone]
        turn.records += [
            DropRecord(group),
            StateRecord(group, gone.term, gone.vote, commit=0, floor=dropped_at),
        ]
        turn.application.data.on_dropped(group, turn.written + 1)

    def stop(self, failure: Failure) -> None:
        """Stop this node with a fatal error."""
        self._turn.port.stop(failure)

    # --- backups ---

    def state(self, group: GroupId, external: Iterable[bytes]) -> Iterator[bytes]:
        """The group's applied state as a snapshot stream, with these chunks of external data."""
        return compaction.stream(self._groups[group], external)

    def read_log(
        self, group: GroupId, client: ClientId, after: int, last: int, done: OnEntries
    ) -> None:
        """Call it only after a read round has confirmed our leadership."""
        self._log_reads.read(self._groups[group], client, after, last, done)

    def forget_idle_readers(self) -> None:
        self._log_reads.forget_idle()

    def commit_positions(self) -> list[tuple[GroupId, int, int]]:
        """The (group, term, commit index) of the groups that this node leads.

        A new leader is left out until it commits, because its predecessor may have got further.
        """
        return [
            (group.group, group.term, group.commit)
            for group in self._groups.values()
            if group.role is Role.LEADER and group.commit >= group.leading.first_of_term
        ]

    def hold_commits(self, holds: bool) -> None:
        """Stop or resume committing in the groups that this node leads. Replication goes on."""
        self._turn.holds_commits = holds
        if not holds:
            for group in self._turn.awake.values():
                group.touch()
                group.set_acknowledged(True)

    # --- members --------------------------------------------------------------------------------

    def known(self) -> Mapping[NodeId, Member]:
        """The committed members of group 0. Uncommitted changes may still be undone."""
        found = membership.committed(self._groups[CONTROL])
        return {member.node: member for member in found[1].members} if found is not None else {}

    def removed(self) -> Collection[tuple[NodeId, int]]:
        """The (node, incarnation) pairs that were removed from the cluster."""
        found = membership.committed(self._groups[CONTROL])
        return found[1].removed if found is not None else ()

    def known_at(self) -> int:
        """The index of the configuration behind `known` and `removed`."""
        found = membership.committed(self._groups[CONTROL])
        return found[0] if found is not None else 0

    def live(self) -> list[NodeId]:
        """On the leader of group 0: this node and those that responded recently."""
        control = self._groups[CONTROL]
        recent = self._turn.beat - self._turn.settings.silence_beats
        peers = [
            p for p in control.peers.values() if p.round != NEVER and p.last_contact_beat >= recent
        ]
        return [control.node, *(peer.node for peer in peers)]

    def led(self) -> list[GroupId]:
        """The groups this node leads."""
        groups = self._groups.values()
        return [group.group for group in groups if group.role is Role.LEADER]

    def configuration(self, group: GroupId) -> Configuration | None:
        """The latest configuration in the group's log here, committed or not."""
        found = self._groups.get(group)
        return found.configuration if found is not None else None

    def configured_at(self, group: GroupId) -> int:
        """The index of that configuration, 0 without one."""
        configurations = self._groups[group].configurations
        return configurations[-1].at if configurations else 0

    def stable_configuration(self, group: GroupId) -> tuple[int, Configuration] | None:
        """Index and configuration of a group we lead, or None while no change may be proposed."""
        return membership.stable_configuration(self._groups[group])

    def reconfigure(
        self, group: GroupId, members: Sequence[Member], keys: Mapping[NodeId, str] | None = None
    ) -> Failure | None:
        """Propose a change of one member. Returns None if it was appended."""
        return membership.reconfigure(self._groups[group], members, keys)

    def enter_joint(self, group: GroupId, voters: Sequence[NodeId]) -> bool:
        """Begin to make these the only voters. False if they are not ready."""
        self._groups[group].touch()  # Learners show that they are ready only while it is awake.
        return joint.enter(self._groups[group], voters)

    def leave_joint(self, group: GroupId) -> bool:
        return joint.leave(self._groups[group])

    def advance(self, name: str, goal: Stage, respond: Callable[[Failure | None], None]) -> None:
        self._upgrades.advance(name, goal, respond)

    def can_snapshot(self, group: GroupId) -> bool:
        return self._replicas[group].hosting.can_snapshot()

    def prepare_snapshot(self, group: GroupId) -> bool:
        return self._replicas[group].hosting.prepare_snapshot()

    def is_healthy_voter(self, group: GroupId, node: NodeId) -> bool:
        """Whether the peer is a voter that responded recently and is nearly caught up."""
        return self._groups[group].is_healthy_voter(node)

    def is_fit_to_lead(self, group: GroupId, node: NodeId) -> bool:
        return transfer.is_fit_to_lead(self._groups[group], node)

    def fittest(self, group: GroupId, candidates: Iterable[NodeId]) -> NodeId | None:
        """Of those that are fit to lead, the first with the longest log."""
        fit = [node for node in candidates if self.is_fit_to_lead(group, node)]
        return max(fit, key=lambda node: self._groups[group].peers[node].match, default=None)

    def successor(self, group: Group) -> NodeId | None:
        """The next leader of a group that this node must give up."""
        target = transfer.successor(group)
        if target is None or not self.avoids_leading(target) or transfer.was_declined(group):
            return target
        willing = [node for node in group.peers if not self.avoids_leading(node)]
        return self.fittest(group.group, willing) or target

    def is_complete(self, group: GroupId) -> bool:
        return self._groups[group].is_complete() and self.may_lead(group)

    def transfer_leadership(self, group: GroupId, node: NodeId) -> bool:
        """Start a leadership transfer (thesis §3.10). Returns False if that is not possible."""
        self._groups[group].touch()
        return transfer.start(self._groups[group], node)

    def transfer_now(self, group: GroupId, node: NodeId) -> bool:
        """Start the transfer that the application's step has prepared."""
        self._groups[group].touch()
        return transfer.start_now(self._groups[group], node)

    def is_transferring(self, group: GroupId) -> bool:
        return self._groups[group].transfer.target is not None
