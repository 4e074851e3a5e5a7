"""Mutation tests: each function patches one safeguard out of production code.

A function is named after its safeguard, and its docstring describes the resulting bug.
"""

from __future__ import annotations

from typing import Any

from coterie.bench.verification.simulation import node as simulated_node
from coterie.clients.core import records as core_records
from coterie.clients.core.partitions.retries import PartitionRetries
from coterie.clients.core.partitions.routing import PartitionMap
from coterie.clients.core.sending import outbox as core_outbox
from coterie.nodes.monitoring.health import HealthMonitor
from coterie.nodes.monitoring.reasons import Cause, Reason
from coterie.nodes.storage import log as node_log
from coterie.nodes.storage import snapshot_tasks
from coterie.nodes.storage import snapshots as node_snapshots
from coterie.protocols.lock.resolver import DeadlockResolver
from coterie.protocols.placement import plugin as placement
from coterie.protocols.plugin import Cancelled, Failure
from coterie.protocols.raft import plugin
from coterie.protocols.raft.consensus import election, membership, replication
from coterie.protocols.raft.consensus.messages import AppendAccepted, RequestVote, VoteResponse
from coterie.protocols.raft.consensus.state import group, turn
from coterie.protocols.raft.consensus.state.log import Log
from coterie.protocols.raft.snapshotting import compaction, snapshots
from coterie.protocols.records import Entry, Snapshot
from coterie.protocols.replica import replica, restoring
from coterie.protocols.replica.commands import Window

from support import (
    safeguards_api,
    safeguards_backup,
    safeguards_cache,
    safeguards_disk,
    safeguards_link,
    safeguards_queue,
    safeguards_raft,
    safeguards_space,
    safeguards_topic,
)
from support.safeguard_registry import SAFEGUARDS, Patch, safeguard

PARTS = (
    safeguards_api,
    safeguards_backup,
    safeguards_cache,
    safeguards_disk,
    safeguards_link,
    safeguards_queue,
    safeguards_raft,
    safeguards_space,
    safeguards_topic,
)
"""Importing them registers their safeguards."""


def _hold_back_nothing(patch: Patch, *kinds: type) -> None:
    write = turn.Turn.write

    def hasty(self: turn.Turn) -> list[Any]:
        early = [response for response in self.responses if isinstance(response[1], kinds)]
        self.responses = [
            response for response in self.responses if not isinstance(response[1], kinds)
        ]
        return early + write(self)

    patch.setattr(turn.Turn, "write", hasty)


@safeguard(
    test="protocols/lock/test_deadlock.py::test_a_victim_that_is_no_transaction_loses_only_its_wait"
)
def victims_keep_their_locks(patch: Patch) -> None:
    """A deadlock takes a lock from a `with` block that still runs."""
    patch.setattr(DeadlockResolver, "_keeps_locks", lambda *_: False)


@safeguard(
    "crash_in_turn,power_cut",
    test="protocols/raft/test_paper.py::test_a_vote_leaves_only_when_it_is_durable",
    common=True,
)
def vote_is_durable_before_it_is_sent(patch: Patch) -> None:
    """Votes, and requests for them, leave before they are on disk."""
    _hold_back_nothing(patch, VoteResponse, RequestVote)


@safeguard(
    test="protocols/raft/test_paper.py::test_an_acknowledgement_leaves_only_when_durable",
    common=True,
)
def entries_are_durable_before_they_are_acknowledged(patch: Patch) -> None:
    """A follower acknowledges what is not on its disk."""
    _hold_back_nothing(patch, AppendAccepted)


@safeguard(test="nodes/storage/test_log.py::test_a_torn_write_is_cut_and_written_over", common=True)
def log_is_synced(patch: Patch) -> None:
    """The log is written and reported durable, but not synced."""
    append = node_log.Log._append

    def unsynced(self: Any, batch: Any, sync: bool, *rest: Any) -> None:
        append(self, batch, False, *rest)

    patch.setattr(node_log.Log, "_append", unsynced)


@safeguard(
    "kill",
    test="nodes/storage/test_log.py::test_unsynced_writes_of_a_killed_process_are_synced_on_opening",
)
def what_is_read_back_is_synced(patch: Patch) -> None:
    """Recovery trusts data that may be only in the page cache."""
    original = node_log.Log.open

    def opened(self: Any) -> Any:
        disk, refresh = self._disk, self._disk.refresh
        disk.refresh = lambda name: None
        try:
            return original(self)
        finally:
            disk.refresh = refresh

    patch.setattr(node_log.Log, "open", opened)


@safeguard(
    test="protocols/raft/test_paper.py::test_each_server_votes_for_one_candidate_per_term_first_come_first_served",
)
def one_vote_per_term(patch: Patch) -> None:
    """A node votes for every candidate of a term."""
    request = election.on_request_vote

    def generous(found: Any, sender: str, message: Any) -> None:
        if message.term == found.term and found.role is group.Role.FOLLOWER:
            found.vote = ""
        request(found, sender, message)

    patch.setitem(_handlers(), RequestVote, generous)


@safeguard(
    test="protocols/raft/test_paper.py::test_a_vote_is_denied_to_a_log_that_is_less_up_to_date"
)
def votes_only_for_complete_logs(patch: Patch) -> None:
    """A vote is given without looking at the candidate's log (paper §5.4.1)."""
    patch.setattr(Log, "up_to_date", lambda self, index, term: True)


@safeguard(
    "crash,isolate",
    test="protocols/raft/test_paper.py::test_entries_of_earlier_terms_are_not_committed_by_counting",
    common=True,
)
def commit_only_in_the_leaders_term(patch: Patch) -> None:
    """Entries of earlier terms are committed by counting (paper §5.4.2, figure 8)."""

    def advance(found: Any) -> None:
        found.acknowledged = False
        index = found.quorum_value(found.disk.index, replication._match)
        if index > found.commit:
            found.commit = index
            found.leading.uncommitted_bytes = 0
            membership.on_committed(found)

    patch.setattr(replication, "advance_commit", advance)


@safeguard(
    test="protocols/raft/test_paper.py::test_an_append_is_refused_without_the_entry_before_it"
)
def append_only_after_the_previous_entry(patch: Patch) -> None:
    """A follower takes entries without looking at the one before (paper §5.3)."""

    def careless(found: Any, sender: str, message: Any) -> None:
        term = found.log.term_at(message.previous_index)
        if term is not None and term != message.previous_term:
            message = type(message)(
                message.group, message.term, message.previous_index, term, message.commit,
                message.round, message.entries,
            )  # fmt: skip
        append(found, sender, message)

    append = replication.on_append_entries
    patch.setitem(_handlers(), replication.AppendEntries, careless)


@safeguard(
    test="protocols/raft/test_paper.py::test_an_old_copy_of_an_append_truncates_nothing",
    common=True,
)
def truncate_only_on_conflict(patch: Patch) -> None:
    """Old copies of appends cut off what follows them."""
    patch.setattr(Log, "known", lambda self, entries: 0)


@safeguard(
    "isolate",
    test="protocols/raft/test_thesis.py::test_a_round_started_before_the_read_does_not_confirm_it",
)
def reads_are_confirmed_by_a_round(patch: Patch) -> None:
    """A leader answers reads without asking whether it still leads."""
    patch.setattr(replication, "confirmed_round", lambda found: found.reads.round)


@safeguard(
    test="protocols/raft/test_thesis.py::test_a_new_leader_answers_reads_only_after_its_noop_is_committed",
)
def reads_wait_for_the_first_commit_of_the_term(patch: Patch) -> None:
    """A fresh leader answers reads before it knows what is committed."""
    send = replication.send

    def early(found: Any) -> None:
        first, found.leading.first_of_term = found.leading.first_of_term, 0
        send(found)
        found.leading.first_of_term = first

    patch.setattr(replication, "send", early)


@safeguard(
    replace_disks=True,
    groups=4,
    test="simulation/test_health.py::test_contact_with_the_leader_does_not_make_a_restarted_node_healthy",
    common=True,
)
def health_requires_a_caught_up_voter(patch: Patch) -> None:
    """A node reports healthy as soon as it knows a leader of group 0."""

    def check(self, now):
        leader, _ = self._raft.leader(0)
        return [] if leader else [Reason(Cause.NO_LEADER, "no quorum", "")]

    patch.setattr(HealthMonitor, "check", check)


@safeguard(
    replace_disks=True,
    groups=4,
    test="simulation/test_health.py::test_a_wiped_node_is_unhealthy_until_its_last_group_is_refilled",
    common=True,
)
def health_covers_the_partitions(patch: Patch) -> None:
    """A node reports healthy as soon as it is a caught-up voter of group 0."""
    patch.setattr(HealthMonitor, "_partition_cause", lambda *_: None)


@safeguard(
    "replace_disk,isolate",
    test="simulation/test_health.py::test_two_lost_disks_of_three_call_for_recovery",
    common=True,
)
def a_new_disk_is_a_new_incarnation(patch: Patch) -> None:
    """A node that lost its disk keeps its incarnation."""
    wipe = simulated_node.SimulatedNode.wipe

    def keep(self: Any) -> None:
        incarnation = self.storage.disk.incarnation
        wipe(self)
        self.storage.disk.incarnation = incarnation

    patch.setattr(simulated_node.SimulatedNode, "wipe", keep)


@safeguard(
    test="protocols/replica/test_replica.py::test_a_copy_is_answered_again_and_not_applied_again",
    common=True,
)
def operations_are_remembered(patch: Patch) -> None:
    """A repeated operation is applied again."""

    def forgetful(self: Any, command: Any) -> Any:
        found = window(self, command)
        if isinstance(found, replica.Window):
            for sequence in command.sequences:
                found.responses.pop(sequence, None)
        return found

    window = replica.Replica._window
    patch.setattr(replica.Replica, "_window", forgetful)


@safeguard(
    test="protocols/replica/test_replica.py::test_responses_under_done_below_are_forgotten_and_late_copies_refused",
)
def done_operations_are_refused(patch: Patch) -> None:
    """A delayed duplicate of a completed request is applied again."""

    def forget(self: Any, done_below: int) -> None:
        forget_below(self, done_below)
        self.done_below = 0

    forget_below = replica.Window.forget_below
    patch.setattr(replica.Window, "forget_below", forget)


@safeguard(
    test="protocols/replica/test_replica.py::TestCancel::test_before_the_operation_makes_its_late_copy_do_nothing",
)
def a_cancelled_operation_stays_cancelled(patch: Patch) -> None:
    """A cancelled operation that comes later is carried out."""

    def cancel(self: Any, machine: Any, window: Any, operation: Any) -> Any:
        sequence = operation.cancelled
        result = window.responses.pop(sequence, None)
        if result is not None and not isinstance(result, Failure):
            self.moment.number += 1
            self.moment.sequence = sequence
            machine.cancel(self.moment, result)
        return Cancelled()

    patch.setattr(replica.Replica, "_cancel", cancel)


@safeguard(
    "crash_client",
    test="clients/core/test_core.py::test_lost_counts_from_the_sending_of_the_confirmed_keep_alive",
)
def a_client_gives_up_in_time(patch: Patch) -> None:
    """A client believes in its session for twice its ttl."""
    renew = core_records.Session.renew

    def generous(self: Any, *arguments: Any) -> None:
        renew(self, *arguments)
        self.lost_at = self.confirmed_at + 2 * self.ttl_s

    patch.setattr(core_records.Session, "renew", generous)


@safeguard(
    "crash,isolate",
    test="clients/core/test_partitions.py::test_a_time_bound_is_kept_by_a_retry",
    common=True,
)
def a_call_at_a_partition_keeps_its_number(patch: Patch) -> None:
    """A retry to a partition is sent as a new request."""

    def again(self: Any, found: Any, calls: Any, now: float) -> None:
        for call in list(calls):
            for table in (found.open, found.queries):
                if table.pop(call.sequence, None) is not None:
                    call.state = core_records.UNSENT
                    found.unsent.append(call)

    patch.setattr(core_outbox.Outbox, "resend_partition", again)


@safeguard("isolate,pause", test="clients/core/test_partitions.py::test_a_lower_term_does_not_win")
def a_partition_is_led_by_the_highest_term(patch: Patch) -> None:
    """A client believes the latest leadership claim, whatever its term."""

    def received(self: Any, endpoint: str, led: Any, *rest: Any) -> Any:
        for number, term, _ in led:
            known = self.groups.get(number)
            if known is not None and term < known.term:
                known.leader, known.term = None, term
        return original(self, endpoint, led, *rest)

    original = PartitionMap.update
    patch.setattr(PartitionMap, "update", received)


@safeguard(
    "pause,isolate",
    test="clients/core/test_partitions.py::test_too_late_and_perhaps_done_is_indeterminate",
)
def what_came_too_late_may_have_been_done(patch: Patch) -> None:
    """An expired request is resubmitted although a copy may have been applied."""

    def too_late(self: Any, found: Any, call: Any, now: float) -> None:
        call.copies = 0
        original(self, found, call, now)

    original = PartitionRetries._on_expired
    patch.setattr(PartitionRetries, "_on_expired", too_late)


@safeguard(
    "pause,isolate",
    test="protocols/raft/test_snapshots.py::test_an_old_snapshot_does_not_touch_a_newer_log",
)
def an_old_snapshot_does_not_touch_a_newer_log(patch: Patch) -> None:
    """A snapshot takes the place of the log even if the log has more that is committed."""

    def receive(self: Any, found: Any, sender: str, message: Any) -> None:
        snapshot = message.snapshot
        if snapshot.index < found.commit and message.term >= found.term:
            found.log.reset(snapshot.index, snapshot.term)
            found.commit = snapshot.index
        received(self, found, sender, message)

    received = snapshots.Snapshots.on_install
    patch.setattr(snapshots.Snapshots, "on_install", receive)


@safeguard(
    "isolate,crash,cut",
    test="protocols/raft/test_snapshots.py::test_another_leader_goes_on_where_the_first_stopped",
)
def snapshots_are_never_mixed(patch: Patch) -> None:
    """Pieces of any snapshot of the group are put together."""

    def receiving(self: Any, group: Any, message: Any) -> Any:
        return self.incoming.get(group.group) or original(self, group, message)

    original = snapshots.Snapshots._receiving
    patch.setattr(snapshots.Snapshots, "_receiving", receiving)


@safeguard(
    "slow_disk,crash",
    test="nodes/storage/test_snapshots.py::test_a_save_is_reported_only_when_its_file_is_durable",
    common=True,
)
def a_snapshot_is_on_disk_before_the_log_names_it(patch: Patch) -> None:
    """The log names a snapshot whose file is still being written."""

    def complete(self: Any, stream: Any) -> None:
        reported = self._receiver.on_saved
        if isinstance(stream, snapshot_tasks._Save):
            digest = stream.digest.digest()
            reported(stream.group, Snapshot(stream.index, stream.term, stream.size, digest))
        original(self, stream)

    def finished(self: Any, save: Any, snapshot: Any) -> None:
        self._saves.pop(save.group, None)

    original = snapshot_tasks.SnapshotTasks._complete
    patch.setattr(snapshot_tasks.SnapshotTasks, "_complete", complete)
    patch.setattr(snapshot_tasks.SnapshotTasks, "_finished", finished)


@safeguard(
    "crash,power_cut",
    test="nodes/storage/test_snapshots.py::test_a_save_runs_in_slices_and_completes_after_the_rename",
    common=True,
)
def a_snapshot_is_synced_before_it_has_its_name(patch: Patch) -> None:
    """A snapshot's file gets its name while its content may still be lost."""

    def finish(self: Any, name: str, found: int, snapshot: Any, named: Any) -> None:
        disk, sync = self._disk, self._disk.sync
        disk.sync = lambda name: None
        try:
            original(self, name, found, snapshot, named)
        finally:
            disk.sync = sync

    original = node_snapshots.SnapshotStore.finish
    patch.setattr(node_snapshots.SnapshotStore, "finish", finish)


@safeguard(
    "isolate,crash",
    test="protocols/raft/test_snapshots.py::test_a_log_that_conflicts_with_the_snapshot_is_discarded",
)
def what_follows_a_snapshot_stays_only_if_it_fits(patch: Patch) -> None:
    """Entries after a snapshot are kept although the entry at its index conflicts."""

    def install(found: Any, snapshot: Any, made: Any) -> None:
        log, index = found.log, snapshot.index
        if log.base < index <= log.last_index:
            entry = log.entries[index - log.base - 1]
            fits = Entry(index, snapshot.term, entry.time_us, entry.kind, entry.payload)
            log.entries[index - log.base - 1] = fits
        original(found, snapshot, made)

    original = group.Group.install_snapshot
    patch.setattr(group.Group, "install_snapshot", install)


@safeguard(
    test="protocols/replica/test_restoring.py::test_windows_of_a_partition_keep_their_order",
    common=True,
)
def responses_are_in_the_snapshot(patch: Patch) -> None:
    """A snapshot omits the deduplication records."""

    def encode_windows(self: Any, windows: Any) -> Any:
        forgetful = [
            (key, Window(w.client, w.done_below, w.last_not_after_us)) for key, w in windows
        ]
        return original(self, forgetful)

    original = replica.CommandCodec.encode_windows
    patch.setattr(replica.CommandCodec, "encode_windows", encode_windows)


@safeguard(
    test="protocols/replica/test_restoring.py::test_a_restored_replica_has_the_same_stream",
    common=True,
)
def number_and_time_are_in_the_snapshot(patch: Patch) -> None:
    """A restored replica restarts its operation numbers."""

    def finish(self: Any) -> Any:
        header = original(self)
        self.replica.moment.number = self.replica.moment.time_us = 0
        return header

    original = restoring.Restoring.finish
    patch.setattr(restoring.Restoring, "finish", finish)


@safeguard(
    test="protocols/raft/test_snapshots.py::test_memory_keeps_only_the_tail_and_the_disk_the_rest",
    common=True,
)
def only_what_is_applied_leaves_memory(patch: Patch) -> None:
    """The log is trimmed beyond what is applied."""

    def trim(found: Any, tail_bytes: int) -> None:
        found.log.trim(found.log.surplus(tail_bytes, found.log.last_index))

    patch.setattr(compaction, "trim", trim)


@safeguard(
    "add_node,remove_node,isolate,crash",
    test="protocols/raft/test_thesis.py::test_a_learner_gets_the_log_and_does_not_count",
    common=True,
)
def learners_do_not_count(patch: Patch) -> None:
    """What a learner acknowledges counts towards the majority (thesis §4.2.1)."""
    track = group.Group.track_peers

    def count_all(self: Any) -> None:
        track(self)
        self.voting_peers = list(self.peers.values())

    patch.setattr(group.Group, "track_peers", count_all)


@safeguard(
    "add_node,remove_node,isolate,crash",
    test="protocols/raft/test_thesis.py::test_a_leader_that_removes_itself_leads_until_that_is_committed",
)
def a_leader_that_is_no_voter_does_not_count_itself(patch: Patch) -> None:
    """A leader counts its own log while it removes itself (thesis §4.2.2)."""

    def quorum_value(self: Any, own: int, of: Any) -> Any:
        voting, self.voting = self.voting, True
        reached = counted(self, own, of)
        self.voting = voting
        return reached

    counted = group.Group.quorum_value
    patch.setattr(group.Group, "quorum_value", quorum_value)
    patch.setattr(placement, "TRANSFER_ATTEMPTS", 0)


@safeguard(
    "add_node,remove_node,isolate,crash",
    test="simulation/test_membership.py::test_a_node_that_never_came_does_not_keep_another_from_its_share",
    common=True,
)
def a_copy_is_given_up_only_after_the_report(patch: Patch) -> None:
    """A node drops its replica as soon as placement moves the group away."""

    def keep(self: Any, groups: Any, table: Any, row: Any) -> bool:
        us = self.port.node
        if row.group in groups.held() and us not in row.nodes:
            groups.drop(row.group, max(row.index, groups.configured_at(row.group)))
            return False
        return bool(kept(self, groups, table, row))

    kept = placement.PlacementPlugin._keep_copy
    patch.setattr(placement.PlacementPlugin, "_keep_copy", keep)


def _handlers() -> dict[Any, Any]:
    return plugin._HANDLERS


__all__ = ["SAFEGUARDS"]
