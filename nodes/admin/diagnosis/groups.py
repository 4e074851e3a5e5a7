"""The state of one Raft group, from the reports of its replicas."""

from __future__ import annotations

from collections import Counter
from collections.abc import Collection, Iterable, Mapping, Sequence
from functools import cached_property

from ....protocols.placement.zones import choose_voters
from ....protocols.plugin import CONTROL, GroupId
from ....protocols.records import VOTERS_MAX
from ...monitoring.reasons import Cause
from ..report import NO_REPLICA, GroupMember, Replica, Report


def _replicas(reports: Iterable[Report], group: GroupId) -> dict[str, Replica]:
    return {r.node: r.raft.groups[group] for r in reports if group in r.raft.groups}


def _most_advanced(replicas: Iterable[Replica]) -> Replica:
    return max(replicas, key=lambda state: (state.commit, state.last_index), default=NO_REPLICA)


def _members(replicas: Iterable[Replica]) -> dict[str, GroupMember]:
    return {member.node: member for member in _most_advanced(replicas).members}


class GroupView:
    """One Raft group, as the responding nodes see it."""

    def __init__(
        self,
        number: GroupId,
        reports: Mapping[str, Report],
        earlier: Sequence[Report],
        zones: Mapping[str, str],
        dead: Collection[str],
    ) -> None:
        self.number = number
        self._reports = reports
        self._replicas = _replicas(reports.values(), number)
        self._goal = max((s.commit for s in _replicas(earlier, number).values()), default=0)
        self._control = _members(_replicas(reports.values(), CONTROL).values())
        self.members = _members(self._replicas.values())
        self.voters = [name for name, member in self.members.items() if member.voter]
        self._voter_sets = _most_advanced(self._replicas.values()).joint or [self.voters]
        full = number == CONTROL and len(self.voters) >= VOTERS_MAX
        self.expected = [n for n in (self.voters if full else self.members) if n not in dead]
        """The nodes that vote or are about to."""
        if number == CONTROL and zones:
            self.expected = list(choose_voters(self._voter_sets[-1], zones, list(reports)))
        # A follower's word counts: the leader may only be unreachable from here.
        self.led = any(state.leader for state in self._replicas.values())

    @property
    def leader(self) -> str:
        """The responding node that claims to lead in the highest term, or ""."""
        claims = [(s.term, n if s.leads else "") for n, s in self._replicas.items()]
        return max(claims, default=(0, ""))[1]

    @property
    def copies(self) -> list[str]:
        """The members that respond and still have their replica."""
        return [name for name in self.members if name in self._replicas and not self._wiped(name)]

    def relies_on(self, name: str) -> bool:
        """Whether a dead member has yet to be replaced here. It stays a learner of group 0."""
        if self.number == CONTROL:
            return any(name in voters for voters in self._voter_sets)
        return name in self.members

    def spare(self, nodes: Collection[str], lost: Collection[str] = ()) -> int:
        """How many more than a quorum `nodes` are, without the `lost` ones. Negative if too few."""
        return min(
            sum(name in nodes and name not in lost for name in voters) - (len(voters) // 2 + 1)
            for voters in self._voter_sets
        )

    def has_majority_in_one(self, zones: Mapping[str, str]) -> bool:
        counts = Counter(zones.get(name, name) for name in self.voters)
        return 2 * max(counts.values(), default=0) > len(self.voters) > 1

    def outage(self, quorum: bool, sampled_before: bool) -> Cause | None:
        """Why the group cannot serve, if it cannot."""
        intact = [name for name in self.voters if not self._wiped(name)]
        if self.voters and self.spare(intact) < 0:
            return Cause.MAJORITY_LOST
        writable = self.spare([name for name in intact if not self._disk_full(name)]) >= 0
        serves = quorum if self.number == CONTROL else self.led
        stalled = sampled_before and self._stalled()
        return None if writable and serves and not stalled else Cause.UNAVAILABLE

    def is_full(self) -> bool:
        """Whether a majority responds, but too few of them have room."""
        responding = [name for name in self.voters if name in self._replicas]
        with_room = [name for name in responding if not self._disk_full(name)]
        return self.spare(with_room) < 0 <= self.spare(responding)

    def _stalled(self) -> bool:
        """Whether the leader has long had entries to commit, and still commits none."""
        return any(
            state.leads
            and state.commit <= self._goal < state.last_index
            and any(
                reason.code == Cause.BEHIND and self.number in reason.groups
                for reason in self._reports[name].process.health
            )
            for name, state in self._replicas.items()
        )

    def defect(self, name: str) -> Cause | None:
        """Why a responding member is not a caught-up voter, if it is not."""
        state = self._replicas.get(name)
        if state is None or name not in self.voters or self._wiped(name):
            return Cause.NOT_VOTER
        if not state.leader:
            return Cause.NO_LEADER
        if state.applied < self._goal or self.members[name] not in state.members:
            return Cause.BEHIND
        return None

    @cached_property
    def ready(self) -> list[str]:
        """The voters that respond, are caught up, have all bodies and can write."""
        return [
            name
            for name in self.voters
            if self.defect(name) is None
            and not self._disk_full(name)
            and not self._replicas[name].missing_bodies
            and not any(
                self.number in reason.groups or reason.code == Cause.DISK_HANGS
                for reason in self._reports[name].process.health
            )
        ]

    def _disk_full(self, name: str) -> bool:
        return name in self._reports and self._reports[name].process.disk_full

    def _wiped(self, name: str) -> bool:
        """Whether the node no longer has the data directory with which it joined this group."""
        recorded = self.members[name].incarnation
        report = self._reports.get(name)
        if not recorded:
            return False
        if report is not None:
            return int(report.process.incarnation, 16) != recorded
        return name in self._control and self._control[name].incarnation not in (0, recorded)
