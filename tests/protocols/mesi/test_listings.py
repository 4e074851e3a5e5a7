"""A listing or count shows no write that a near cache may still contradict."""

import pytest

from coterie.protocols.mesi.home import listings
from coterie.protocols.mesi.home.home import LOST
from coterie.protocols.mesi.messages import Delete, KeyList, ListKeys, Set, Size
from coterie.protocols.mesi.state import machine
from coterie.protocols.mesi.timing import HOME_LEASE_S
from coterie.protocols.plugin import Request

from support.cache_harness import CACHE, GROUP, CacheHarness

LISTER = 7
CHANGES = {
    "delete": lambda harness: harness.request(Delete(CACHE, "k"), 10),
    "create": lambda harness: harness.set(b"v", 10, "new"),
    "clear": lambda harness: harness.clear(10),
}


class Harness(CacheHarness):
    def ask(self, query):
        self.listed = []
        self.home.query(Request("mesi", LISTER, 0, GROUP, 0, 0, [1], [query], "lister"), 0)
        self.tick(0.0)
        self.run()
        return self.listed

    def responded(self, client, sequence, result):
        if client == LISTER:
            self.listed.append(result)
        else:
            super().responded(client, sequence, result)


def unacknowledged(change=CHANGES["delete"], **options):
    """The change is stored, and "a" has not heard of it."""
    harness = Harness(("a", "b"), **options)
    for sequence, key in enumerate("ijkl"):
        harness.set(b"v", sequence, key)
    harness.run()
    harness.read("a", "k")
    harness.read("a", "new")
    harness.read("b", "l")
    harness.run()
    harness.cut_off = ("a",)
    change(harness)
    harness.run()
    return harness


@pytest.mark.parametrize("options", [{}, {"external": True}, {"volatile": True}], ids=str)
@pytest.mark.parametrize("query", [ListKeys(CACHE), Size(CACHE)], ids=str)
@pytest.mark.parametrize("change", CHANGES)
def test_it_waits_for_the_holders(change, query, options):
    harness = unacknowledged(CHANGES[change], **options)
    listed = harness.ask(query)
    assert not listed
    harness.cut_off = ()
    harness.tick(0.06)
    harness.run()
    assert len(listed) == 1 and listed == harness.ask(query)


def test_it_waits_for_an_eviction_until_the_lease_ends():
    harness = unacknowledged(Harness.evict, volatile=True)
    assert not harness.ask(ListKeys(CACHE))
    harness.tick(HOME_LEASE_S, wake=False)
    assert harness.listed == [KeyList((), False)]


def test_it_waits_for_no_later_write():
    harness = unacknowledged()
    harness.ask(ListKeys(CACHE))
    harness.cut_off = ("b",)
    harness.set(b"later", 11, "l")
    harness.tick(0.06)
    harness.run()
    assert harness.listed == [KeyList(tuple("ijl"), False)] and (99, 11) not in harness.results


@pytest.mark.parametrize("query", [ListKeys("other"), Size("other")])
def test_it_waits_for_no_other_cache(query):
    assert unacknowledged().ask(query)


def test_it_waits_for_a_key_among_expired_ones(monkeypatch):
    monkeypatch.setattr(machine, "STEP", 1)
    harness = unacknowledged(volatile=True)
    monkeypatch.setattr(harness.home.backend.volatile, "on_deadline", lambda: None)
    for sequence, key in enumerate(["k1", "k2"], 20):
        harness.request(Set(CACHE, key, b"v", ttl_us=1), sequence)
    harness.run()
    harness.tick(0.001)
    listed = harness.ask(ListKeys(CACHE, "j"))
    for _ in range(3):
        harness.tick(0.001)
        harness.run()
    assert not listed
    harness.tick(HOME_LEASE_S, wake=False)
    assert listed == [KeyList(("l",), False)]


def test_waiting_listings_are_bounded_and_end_with_the_home(monkeypatch):
    monkeypatch.setattr(listings, "HELD_MAX", 1)
    harness = unacknowledged()
    harness.ask(Size(CACHE))
    harness.ask(Size(CACHE))
    harness.depose(1)
    assert harness.listed == [listings.BUSY, LOST]
