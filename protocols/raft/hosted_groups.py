"""The groups a node holds: how a copy begins, and how it is given up.

The law: a copy that was given up takes with it what it acknowledged. So its term and vote stay, and
what is begun here afterwards has no vote before it has reached a configuration of its own time
(`StateRecord.floor`). Raft does not know why a group is held; who knows asks here.
"""

from __future__ import annotations

from collections.abc import Callable, Collection, Iterator, Mapping, Sequence

from ..plugin import CONTROL, Failure
from ..records import (
    CONFIGURATION,
    Configuration,
    DropRecord,
    Entry,
    GroupId,
    GroupState,
    Member,
    NodeId,
    StateRecord,
)
from ..replica import Replicas
from . import compaction, election, membership
from .digests import Digests
from .group import Group, Role
from .snapshots import Snapshots
from .turn import Turn


class HostedGroups:
    """What the placement may ask of raft (`placement.groups.Groups`). `dormant` is what outlived
    the copies that were given up."""

    def __init__(
        self,
        turn: Turn[Group],
        groups: dict[GroupId, Group],
        replicas: Replicas,
        snapshots: Snapshots,
        digests: Digests,
    ) -> None:
        self._turn = turn
        self._groups = groups
        self._replicas = replicas
        self._snapshots = snapshots
        self._digests = digests
        self.dormant: dict[GroupId, GroupState] = {}

    # --- copies ---------------------------------------------------------------------------------

    def held(self) -> list[GroupId]:
        return list(self._groups)

    def current(self) -> bool:
        """Has group 0 a leader, and is all applied here that was committed before it was one? (What
        a node that was away knows to be committed may be long past.)"""
        control = self._groups[CONTROL]
        known = control.leader is not None and control.log.term_at(control.commit) == control.term
        return known and control.replica.applied >= control.commit

    def unknown(self, group: GroupId) -> bool:
        """Nothing was ever kept of this group here."""
        return group not in self._groups and group not in self.dormant

    def begin(self, group: GroupId) -> None:
        """Hold an empty copy: its leader fills it."""
        assert group not in self._groups, group
        state = self.dormant.pop(group, None) or GroupState(entries=[])
        replica = self._replicas[group] = self._replicas.make(group)
        made = Group(group, replica, state, self._turn)
        self._groups[group] = made
        self._turn.port.changed(group)
        for number in sorted(self._groups):  # in order; others hold this same dict
            self._groups[number] = self._groups.pop(number)
        made.touch()

    def bootstrap(self, group: GroupId, configuration: Configuration, at_once: bool) -> None:
        """Hold the copy that the group begins with, the same on all founding members. `at_once`:
        stand for election as soon as the others have theirs."""
        assert self.unknown(group), group
        self.begin(group)
        made, settings = self._groups[group], self._turn.settings
        payload = membership.encode(configuration)
        made.term, made.dirty = 1, True
        made.follow((Entry(1, 1, 0, CONFIGURATION, payload),))
        if at_once and made.voting:
            made.deadline = self._turn.port.now() + 2 * settings.heartbeat_s

    def drop(self, group: GroupId, floor: int) -> None:
        """Drop the copy; the configuration at `floor`, which is committed, does without us."""
        gone = self._groups.pop(group)
        assert gone.configuration is None or gone.configurations[-1][0] <= floor, (group, floor)
        if gone.role is Role.LEADER:
            gone.become_follower(gone.term, None)
        elif gone.leader is not None:
            self._turn.port.led(group, None, gone.term)
        self._snapshots.released.append(self._replicas.pop(group).release())
        self._snapshots.forget(group)
        self._digests.forget(group)
        floor = max(floor, gone.floor)
        self.dormant[group] = GroupState(gone.term, gone.vote, 0, [], None, floor)
        turn = self._turn
        turn.touched = [touched for touched in turn.touched if touched is not gone]
        turn.writing = [writing for writing in turn.writing if writing is not gone]
        turn.records += [DropRecord(group), StateRecord(group, gone.term, gone.vote, 0, floor)]

    # --- members --------------------------------------------------------------------------------

    def state(self, group: GroupId) -> Iterator[bytes]:
        """The group's state as applied here now, as the stream of a snapshot."""
        return compaction.stream(self._groups[group])

    def set_promotion_policy(self, promotable: Callable[[GroupId, NodeId], bool]) -> None:
        """From now on this decides which learners become voters once they have caught up."""
        self._turn.promotable = promotable

    def known(self) -> Mapping[NodeId, Member]:
        """The members of group 0 as far as that is committed: what is not may never have been."""
        found = membership.committed(self._groups[CONTROL])
        return {member.node: member for member in found[1].members} if found is not None else {}

    def removed(self) -> Collection[tuple[NodeId, int]]:
        """Who is no member any more, by name and incarnation."""
        found = membership.committed(self._groups[CONTROL])
        return found[1].removed if found is not None else ()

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
        return configurations[-1][0] if configurations else 0

    def stable_configuration(self, group: GroupId) -> tuple[int, Configuration] | None:
        """Of a group we lead: its configuration and that one's index, if it is committed and the
        next change may be proposed."""
        return membership.stable_configuration(self._groups[group])

    def reconfigure(self, group: GroupId, members: Sequence[Member]) -> Failure | None:
        """Propose members that differ from the present ones in one node; None if that is in the
        log now."""
        return membership.reconfigure(self._groups[group], members)

    def is_healthy_voter(self, group: GroupId, node: NodeId) -> bool:
        """Could this node lead now: does it vote, has it answered lately, and is it close?"""
        return election.is_healthy_voter(self._groups[group], node)

    def hand_over(self, group: GroupId, node: NodeId) -> bool:
        """Hand a leadership to a voter (thesis §3.10). False if that cannot be."""
        self._groups[group].touch()
        return election.start_transfer(self._groups[group], node)
