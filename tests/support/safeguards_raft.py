"""Safeguards of elections, leadership, windows and log time, taken out one at a time."""

from __future__ import annotations

from typing import Any

from coterie.protocols.lock import granting
from coterie.protocols.placement.machine import PlacementTable
from coterie.protocols.raft.consensus import catch_up, election, joint, replication, rollback
from coterie.protocols.raft.consensus.state import group, progress, vote_guard
from coterie.protocols.raft.consensus.state.log_clock import LogClock
from coterie.protocols.records import Configuration
from coterie.protocols.replica import replica
from coterie.protocols.session import machine as sessions

from support.safeguard_registry import Patch, safeguard


@safeguard(
    "isolate,crash",
    test="protocols/raft/test_thesis.py::test_a_partitioned_server_does_not_disturb_when_it_returns",
    common=True,
)
def pre_votes_come_first(patch: Patch) -> None:
    """A node campaigns without pre-votes (thesis §9.6)."""

    def timeout(found: Any) -> None:
        if found.voting:
            found.become_pre_candidate()
            election.campaign(found, transfer=False)
        else:
            original(found)

    original = election.on_election_timeout
    patch.setattr(election, "on_election_timeout", timeout)


@safeguard(
    "isolate", test="protocols/raft/test_thesis.py::test_an_isolated_leader_steps_down", common=True
)
def a_leader_without_a_majority_steps_down(patch: Patch) -> None:
    """An isolated leader goes on leading (thesis §6.2: CheckQuorum)."""
    patch.setattr(replication, "has_quorum", lambda found: True)


@safeguard(
    test="protocols/raft/test_paper.py::test_a_leader_opens_its_term_with_a_noop", common=True
)
def a_term_opens_with_a_noop(patch: Patch) -> None:
    """A new leader appends no entry of its own term (paper §8)."""
    lead = group.Group.lead

    def without(self: Any, kind: int, payload: bytes) -> int:
        opens = (
            kind == group.NOOP and self.role is group.Role.LEADER and not self.proposals.appended
        )
        if opens and self.log.last_term != self.term:
            return int(self.log.last_index)
        return lead(self, kind, payload)

    patch.setattr(group.Group, "lead", without)


@safeguard(
    "add_node,remove_node,replace_disk,crash",
    test="protocols/raft/test_thesis.py::test_a_vote_of_another_incarnation_does_not_count",
)
def a_vote_counts_by_incarnation(patch: Patch) -> None:
    """A response is accepted from any incarnation of a node."""

    def counts(self: Any, node: str, incarnation: int) -> bool:
        member = self.members.get(node)
        return member is not None and member.voter

    patch.setattr(group.Group, "counts", counts)


@safeguard(
    "add_node,remove_node,isolate,crash",
    test="protocols/raft/test_hosted_groups.py::test_a_copy_begun_anew_has_no_vote_before_it_is_given_one",
)
def a_copy_begun_anew_has_no_vote_yet(patch: Patch) -> None:
    """A replica being refilled votes under the configuration from before it was dropped."""
    patch.setattr(group.Group, "may_vote", property(lambda self: True))


@safeguard(
    "rollback_disk",
    test="protocols/raft/test_lost_data.py::test_a_reachable_holder_is_awaited_however_long_it_cannot_win",
    common=True,
)
def seen_longer_logs_outlast_the_grace(patch: Patch) -> None:
    """After its grace, a restarted replica ignores the longer logs that it has seen."""
    patch.setattr(vote_guard.VoteGuard, "holders_beyond", lambda self, log: [])


@safeguard(
    test="protocols/raft/test_bounds.py::test_messages_in_flight_stay_within_the_window",
    common=True,
)
def windows_bound_what_is_under_way(patch: Patch) -> None:
    """A leader sends a peer as much as there is."""
    always = lambda found, peer: peer.state is not progress.PAUSED  # noqa: E731
    patch.setattr(catch_up, "has_room", always)


@safeguard(
    test="protocols/raft/test_log_time.py::test_a_new_leader_continues_from_the_log_time_it_received",
    common=True,
)
def log_time_is_no_machines_clock(patch: Patch) -> None:
    """A new leader goes on from what its own clock shows, if that is later."""

    def take_over(self: Any, term: int, last_term: int, last_us: int, now_us: int) -> None:
        original(self, term, last_term, last_us, now_us)
        self.time_us = max(self.time_us, now_us)

    original = LogClock.take_over
    patch.setattr(LogClock, "take_over", take_over)


@safeguard(
    "isolate,pause,cut_one_way",
    test="protocols/raft/test_log_time.py::test_a_leader_goes_on_from_the_time_its_log_was_counted_by",
)
def log_time_goes_on_from_the_log(patch: Patch) -> None:
    """A new leader resumes log time from the heartbeat of any earlier leader."""

    def take_over(self: Any, term: int, last_term: int, last_us: int, now_us: int) -> None:
        original(self, term, self.term, self.time_us, now_us)

    def receive(self: Any, term: int, time_us: int) -> None:
        self.time_us = max(self.time_us, time_us)

    original = LogClock.take_over
    patch.setattr(LogClock, "take_over", take_over)
    patch.setattr(LogClock, "observe", receive)


@safeguard(
    "pause_client,clog,slow_disk",
    test="protocols/session/test_session.py::TestTable::test_an_expiry_is_checked_again",
)
def an_expiry_is_checked_again(patch: Patch) -> None:
    """A session ends by the deadline a leader saw, though it was renewed since."""

    def expire(self: Any, moment: Any, operation: Any) -> Any:
        session = self.sessions.get(operation.session)
        if session is not None:
            self._end(moment, operation.session, expired=True, limit=sessions.EXPIRY_STEP)
        return original(self, moment, operation)

    original = sessions.SessionTable._expire
    patch.setattr(sessions.SessionTable, "_expire", expire)


@safeguard(
    "storm,clog,isolate",
    test="protocols/replica/test_replica.py::test_a_request_after_its_time_is_refused",
)
def what_comes_after_its_time_is_refused(patch: Patch) -> None:
    """A late copy is applied though its answer was forgotten (`not_after`)."""

    def apply(self: Any, command: Any) -> Any:
        if self.moment.time_us > command.not_after_us:
            command.not_after_us = self.moment.time_us if command.not_after_us else 0
        return original(self, command)

    original = replica.Replica._apply
    patch.setattr(replica.Replica, "_apply", apply)


@safeguard(
    test="protocols/lock/test_table.py::test_exclusive_waits_in_order_and_tokens_rise", common=True
)
def an_exclusive_grant_begins_an_era(patch: Patch) -> None:
    """The token of a grant is that of the one before it."""

    def era(self: Any, moment: Any, name: str) -> int:
        tokens = self.__dict__.setdefault("_last_tokens", {})
        holders = self._index.holders.get(name)
        token = next(iter(holders.values())).token if holders else tokens.get(name, moment.number)
        tokens[name] = token
        return int(token)

    patch.setattr(granting.Granter, "next_token", era)


@safeguard(test="protocols/lock/test_table.py::test_an_upgrade_has_a_token_of_its_own")
def an_upgrade_begins_an_era(patch: Patch) -> None:
    """An upgraded lock keeps its shared token."""

    def make_exclusive(self: Any, moment: Any, claim: Any, upgrade: int) -> Any:
        upgraded = granting.converted(claim, False, claim.token, upgrade, claim.token)
        self._index.put(upgraded)
        self._events.record("upgraded", upgraded)
        return upgraded

    patch.setattr(granting.Granter, "make_exclusive", make_exclusive)


@safeguard(
    test="simulation/test_real_time.py"
    "::test_reads_wait_for_a_short_stall_that_a_transfer_keeps_out_of_the_log"
)
def reads_wait_for_a_deferred_mark(patch: Patch) -> None:
    """Until a transfer ends, reads return what expired in a stall during it."""
    patch.setattr(LogClock, "defer_mark", lambda _: None)


@safeguard(test="protocols/raft/test_detector.py::test_log_time_stops_while_a_transfer_is_overdue")
def an_overdue_transfer_is_an_outage(patch: Patch) -> None:
    """While a transfer waits for a slow target, leases expire and reads return expired values."""
    patch.setattr(group.Group, "_transfer_is_overdue", lambda _: False)


@safeguard(
    "remove_node",
    test="protocols/raft/test_thesis.py::test_a_leader_campaigns_while_its_removal_is_uncommitted",
    common=True,
    groups=2,
)
def a_leaving_leader_may_campaign(patch: Patch) -> None:
    """A node whose own removal is uncommitted never campaigns (thesis §4.2.2)."""
    patch.setattr(group.Group, "may_campaign", property(lambda self: self.voting))


JOINT = "protocols/raft/test_joint.py::"


def _ignore_joint(patch: Patch, owner: Any, name: str) -> None:
    """Make a function of a group treat all its voters as one set."""
    original = getattr(owner, name)

    def ignoring(found: Any, *arguments: Any) -> Any:
        with patch.context() as inner:
            inner.setattr(found, "joint", ())
            return original(found, *arguments)

    patch.setattr(owner, name, ignoring)


@safeguard(test=JOINT + "test_a_commit_needs_exactly_both_majorities", zones=True)
def a_joint_commit_needs_both_majorities(patch: Patch) -> None:
    """Most of all voters commit in a joint configuration (paper §6)."""
    _ignore_joint(patch, group.Group, "quorum_value")


@safeguard(test=JOINT + "test_an_election_needs_exactly_both_majorities", zones=True)
def a_joint_election_needs_both_majorities(patch: Patch) -> None:
    """Most of all voters elect a leader in a joint configuration (paper §6)."""
    patch.setattr(Configuration, "is_quorum", lambda self, nodes: 2 * len(nodes) > len(self.voters))


@safeguard(
    test=JOINT + "test_a_rolled_back_voter_waits_for_the_only_other_holder_of_a_commit", zones=True
)
def a_vote_guard_hears_both_joint_sets(patch: Patch) -> None:
    """A rolled-back voter votes once it knows the logs of most other voters."""
    _ignore_joint(patch, rollback, "may_support")


@safeguard(test=JOINT + "test_it_waits_for_complete_replicas", zones=True)
def joint_voters_catch_up_first(patch: Patch) -> None:
    """A learner that is not ready enters a joint configuration."""
    patch.setattr(joint, "_is_promotable", lambda found, node: True)


@safeguard(test="simulation/test_repair.py::test_the_loss_of_a_zone_moves_nothing", zones=True)
def a_repair_keeps_the_zones(patch: Patch) -> None:
    """The members of a lost zone count as dead, so two copies end up in one zone."""
    patch.setattr(PlacementTable, "_count_zones", lambda self, nodes: 0)
