"""Which renewals do without a read round, at the price of a shorter lease."""

from types import SimpleNamespace

import pytest

from coterie.protocols.mesi.home.directory import Directory
from coterie.protocols.mesi.messages import RenewLeases
from coterie.protocols.mesi.renewals import SHORTEN_MAX_S, Renewals


@pytest.mark.parametrize(
    ("late_s", "has_owner", "is_awaited", "own", "is_shortened"),
    [
        (0.1, False, False, "b", True),
        (0.1, False, False, "a", False),
        (0.1, True, False, "b", False),
        (0.1, True, True, "b", True),
        (SHORTEN_MAX_S + 0.01, False, True, "b", False),
    ],
)
def test_a_late_renewal_is_shortened_or_waits(late_s, has_owner, is_awaited, own, is_shortened):
    directory, rounds, responses = Directory(), [], []
    directory.holder("a", 1, 10, 0.0)
    if has_owner:
        directory.owners["c", "k"] = object()
    home = SimpleNamespace(group=1, term=1, until=5.0, directory=directory, own_cacher=own)
    home.holder_list = SimpleNamespace(admits=lambda _: True)
    home.grants_leases = home.renews_leases = lambda: True
    home.read_barrier = rounds.append
    renewals = Renewals(SimpleNamespace(clock=lambda: 5.0 + late_s), {1: home})
    renewals.add("a", RenewLeases(1, (1,), is_awaited), responses.append)
    renewals.flush()
    assert [one.shortened_us > late_s * 1e6 for one in responses] == [True] * is_shortened
    assert len(rounds) == (not is_shortened)
