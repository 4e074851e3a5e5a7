"""Removable safeguards of full disks and of the removal of body files; see `safeguards.py`."""

from __future__ import annotations

from typing import Any

from msgspec.structs import replace

from coterie.protocols.bodies.disk_reports import DiskReports
from coterie.protocols.bodies.store import Bodies
from coterie.protocols.raft.consensus import election, replication
from coterie.protocols.raft.consensus.state.group import Group
from coterie.protocols.raft.plugin import Raft

from support.safeguard_registry import Patch, safeguard

UNFIT = "protocols/raft/test_unfit.py::"
REPORTS = "protocols/bodies/test_disk_reports.py::"
STORE = "protocols/bodies/test_store.py::"


def _ignore_fitness(patch: Patch, owner: Any, name: str) -> None:
    """The function's first argument has a `turn`, which says during the call that it is fit."""
    original = getattr(owner, name)

    def as_if_fit(first: Any, *rest: Any) -> Any:
        was_fit, first.turn.is_fit = first.turn.is_fit, True
        try:
            return original(first, *rest)
        finally:
            first.turn.is_fit = was_fit

    patch.setattr(owner, name, as_if_fit)


@safeguard(
    fill_disks="one", test=UNFIT + "test_an_unfit_follower_stores_nothing_and_sends_no_response"
)
def an_unfit_follower_takes_no_entries(patch: Patch) -> None:
    """A full node goes on appending, and uses up the room that it needs to resume."""
    _ignore_fitness(patch, Raft, "on_message")


@safeguard(fill_disks="all", test=UNFIT + "test_an_unfit_node_starts_no_term")
def an_unfit_node_starts_no_term(patch: Patch) -> None:
    """A full sole voter stores one term after another."""
    _ignore_fitness(patch, election, "on_election_timeout")


@safeguard(
    fill_disks="all",
    test=UNFIT + "test_log_time_stands_still_while_the_majority_needs_an_unfit_node",
)
def an_unfit_leader_does_not_count_itself(patch: Patch) -> None:
    """Sessions and leases expire while their leader refuses every renewal."""
    _ignore_fitness(patch, replication, "has_quorum")


@safeguard(
    "isolate",
    fill_disks="one",
    test=REPORTS + "test_a_full_node_keeps_files_that_a_lagging_peer_does_not_know",
)
def newer_files_outlast_a_lagging_response(patch: Patch) -> None:
    """A full node deletes the files that a peer has yet to create."""
    original = DiskReports.on_files_in_use

    def obey(self: Any, message: Any) -> None:
        original(self, replace(message, number=1 << 62))

    patch.setattr(DiskReports, "on_files_in_use", obey)


@safeguard(
    "power_cut,slow_disk",
    groups=2,
    test=STORE + "test_a_dropped_replica_loses_its_files_and_gets_them_again",
)
def a_drop_is_durable_before_its_files_go(patch: Patch) -> None:
    """After a crash, a dropped replica returns without its files."""
    original = Bodies.on_dropped
    patch.setattr(Bodies, "on_dropped", lambda self, group, _: original(self, group, 0))


@safeguard(
    "power_cut,slow_disk",
    groups=2,
    test=STORE + "test_the_files_of_a_replaced_state_stay_until_the_received_snapshot_is_durable",
)
def a_state_is_durable_before_older_files_go(patch: Patch) -> None:
    """After a crash, a replica is back at a state whose files it has removed."""
    patch.setattr(Group, "is_applied_durable", lambda _: True)
    patch.setattr(Group, "store_commit", lambda _: 0)


@safeguard(
    "power_cut,slow_disk",
    groups=2,
    test=STORE + "test_a_file_waits_in_memory_for_space_and_holds_back_the_snapshot",
)
def a_snapshot_waits_for_unwritten_files(patch: Patch) -> None:
    """The WAL drops the entries that are the only durable copy of a file."""
    patch.setattr(Bodies, "needs_entries", lambda *_: False)
