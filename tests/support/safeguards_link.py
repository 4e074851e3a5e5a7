"""Removable safeguards of full links; see `safeguards.py`."""

from __future__ import annotations

from coterie.clients.core.sending.links import Links
from coterie.clients.core.sending.outbox import Outbox
from coterie.nodes.engine.engine import Engine
from coterie.protocols.common import resends
from coterie.protocols.raft.timing.express import ExpressRouter

from support.safeguard_registry import Patch, safeguard

TESTS = "simulation/test_full_link.py::test_"
PEER_TESTS = "simulation/test_full_peer_link.py::test_"


@safeguard(test=f"{TESTS}reads_recover_from_a_stall")
def a_read_in_the_link_is_not_repeated(patch: Patch) -> None:
    """A timer alone repeats a late read."""
    patch.setattr(resends.Probes, "have_overtaken", lambda *_: True)
    patch.setattr(resends.ResendBudget, "take", lambda *_: True)
    patch.setattr(Links, "has_answered", lambda *_: True)


@safeguard(test=f"{TESTS}a_near_cache_recovers_from_a_stall")
def a_fetch_in_the_link_is_not_repeated(patch: Patch) -> None:
    """A timer alone repeats a late fetch."""
    patch.setattr(resends.Probes, "have_overtaken", lambda *_: True)


@safeguard(test=f"{TESTS}a_burst_of_reads_keeps_the_session")
def keepalives_bypass_bulk(patch: Patch) -> None:
    """A client has one connection to each node."""
    take_express = Outbox.take_express
    patch.setattr(Outbox, "take_express", lambda self, now: take_express(self, now)[:0])


@safeguard(test=f"{PEER_TESTS}a_full_link_changes_no_leader")
def heartbeats_bypass_bulk(patch: Patch) -> None:
    """A node has one connection to each peer."""
    patch.setattr(ExpressRouter, "split", lambda self, to, messages: (messages, []))


@safeguard(test=f"{PEER_TESTS}a_session_outlasts_a_long_backlog")
def group_0_bypasses_bulk(patch: Patch) -> None:
    """The entries of sessions and locks wait behind those of the partitions."""
    bypass = ExpressRouter._bypass
    patch.setattr(ExpressRouter, "_bypass", lambda self, to, sent, _: bypass(self, to, sent, False))


@safeguard(test=f"{PEER_TESTS}a_returning_follower_gets_each_entry_once")
def a_later_round_stays_behind_its_appends(patch: Patch) -> None:
    """A heartbeat overtakes an append, which then counts as lost."""
    patch.setattr(ExpressRouter, "_unacknowledged_round", lambda *_: None)


@safeguard(test=f"{PEER_TESTS}a_slow_put_crosses_each_link_once")
def a_repeat_of_bulk_is_not_logged(patch: Patch) -> None:
    """A leader appends every copy of a request whose commit is late."""
    patch.setattr(Engine, "is_replicating", lambda *_: False)
