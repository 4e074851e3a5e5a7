"""Removable safeguards of backups; see `safeguards.py`."""

from __future__ import annotations

from coterie.nodes.server import sender
from coterie.protocols.placement.cuts import Cuts
from coterie.protocols.placement.messages import CutConfirmed
from coterie.protocols.raft.consensus.state.group import Role
from coterie.protocols.raft.hosted_groups import HostedGroups
from coterie.protocols.raft.log_reads import LogReads

from support.safeguard_registry import Patch, safeguard

TESTS = "simulation/test_backups.py::test_"
UNIT_TESTS = "protocols/placement/test_cuts.py::test_"


@safeguard(test=f"{TESTS}a_slow_node_costs_an_attempt_and_no_long_pause")
def a_cut_is_confirmed(patch: Patch) -> None:
    """The first reports count as a cut, although a hold has ended."""
    patch.setattr(Cuts, "_is_still_at", lambda *_: True)


@safeguard(test=f"{UNIT_TESTS}a_leader_must_prove_that_it_still_leads_each_group")
def a_deposed_leader_confirms_no_cut(patch: Patch) -> None:
    """A leader confirms its part without a read round."""

    def confirm(cuts: Cuts, confirmation, positions) -> None:
        cuts._tell(confirmation.asker, CutConfirmed(confirmation.cut))

    patch.setattr(Cuts, "_prove_leadership", confirm)


@safeguard(test=f"{TESTS}a_new_leader_reports_no_index_before_it_has_committed")
def a_new_leader_is_in_no_cut(patch: Patch) -> None:
    """A new leader reports a commit index that its predecessor has passed."""

    def positions(hosted: HostedGroups):
        led = [one for one in hosted._groups.values() if one.role is Role.LEADER]
        return [(one.group, one.term, one.commit) for one in led]

    patch.setattr(HostedGroups, "commit_positions", positions)


@safeguard(test=f"{TESTS}a_hold_ends_when_the_node_that_asked_for_it_dies")
def a_hold_has_a_timer(patch: Patch) -> None:
    """Only the second question ends a hold."""
    patch.setattr(Cuts, "on_deadline", lambda _: None)
    patch.setattr(Cuts, "deadline", lambda _: float("inf"))


@safeguard(test=f"{UNIT_TESTS}holds_cannot_follow_each_other_without_a_break")
def holds_have_breaks(patch: Patch) -> None:
    """Each new attempt prolongs a hold."""
    hold = Cuts._hold

    def hold_again(cuts: Cuts, cut: int) -> None:
        cuts._may_hold_at = 0.0
        hold(cuts, cut)

    patch.setattr(Cuts, "_hold", hold_again)


@safeguard(test=f"{TESTS}a_leader_keeps_the_entries_until_their_reader_is_gone")
def a_backup_retains_entries(patch: Patch) -> None:
    """A leader compacts the entries that a backup has yet to read."""
    patch.setattr(LogReads, "_retain", lambda _: None)


@safeguard(test="simulation/test_full_peer_link.py::test_a_backup_finds_its_cut_on_full_links")
def a_cut_bypasses_bulk(patch: Patch) -> None:
    """The questions of a cut wait behind appends, for longer than a hold lasts."""
    patch.setattr(sender, "is_urgent", lambda _: False)
