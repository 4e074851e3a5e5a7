"""Removable safeguards of full links; see `safeguards.py`."""

from __future__ import annotations

from coterie.clients.core.links import Links
from coterie.clients.core.outbox import Outbox
from coterie.protocols import resends

from support.safeguard_registry import Patch, safeguard

TESTS = "simulation/test_full_link.py::test_"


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
