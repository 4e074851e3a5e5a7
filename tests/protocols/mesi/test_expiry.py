"""A TTL costs little memory and few commits, and no read sees an expired value."""

import random
import tracemalloc

import pytest

from coterie.protocols.mesi.home import expiry
from coterie.protocols.mesi.home.home import LOST
from coterie.protocols.mesi.messages import (
    Clear,
    Configure,
    Delete,
    Expire,
    GetTtl,
    KeyList,
    ListKeys,
    Set,
    Size,
    Sized,
    Touch,
    Ttl,
)
from coterie.protocols.mesi.state import deadlines
from coterie.protocols.mesi.state.machine import CacheMachine
from coterie.protocols.mesi.state.table import DEADLINE_BYTES
from coterie.protocols.plugin import Moment

from .test_keys import SECOND, Queries
from support.cache_harness import CACHE, CacheHarness


def test_the_index_follows_every_change(monkeypatch):
    monkeypatch.setattr(deadlines, "CHUNK", 2)
    source, machine = random.Random(1), CacheMachine()
    for number in range(1, 2_000):
        now_us, ttl_us = number // 10, source.randrange(12)
        cache, key = source.choice("abcde"), str(source.randrange(20))
        expire = Expire(tuple(machine.due(now_us, 100)))
        writes = [Set(cache, key, b"", ttl_us), Touch(cache, key, ttl_us), Delete(cache, key)]
        (operation,) = source.choices([*writes, expire, Clear(cache)], [40, 9, 9, 2, 1])
        result = machine.apply(Moment(number, now_us), operation)
        machine.check()
        if operation is expire:
            assert result.count == len(expire.rows)
            assert not 0 < machine.deadlines.first_us <= now_us


def bytes_per_key(*ttls_us):
    machine, count = CacheMachine(), 2_000
    tracemalloc.start()
    try:
        for ttl_us in ttls_us:
            for n in range(count):
                machine.apply(Moment(1, n * SECOND), Set(CACHE, f"{n:040}", b"", ttl_us))
        return tracemalloc.get_traced_memory()[0] / count
    finally:
        tracemalloc.stop()


@pytest.mark.slow
@pytest.mark.parametrize("ttls_us", [(1,), (0, 1), (1, 2)], ids=["new", "added", "renewed"])
def test_a_ttl_takes_about_what_it_is_charged(ttls_us):
    assert bytes_per_key(*ttls_us) - bytes_per_key(0) < 1.5 * DEADLINE_BYTES


@pytest.mark.parametrize(("version", "row_bytes"), [(6, 653), (7, 323)])
def test_replicas_evict_as_their_cluster_version_does(version, row_bytes):
    machine, restored = CacheMachine(), CacheMachine()
    machine._moment.cluster_version = version
    machine.apply(Moment(1), Configure(CACHE, True, 20_000, 1))
    for n in range(100):
        machine.apply(Moment(n + 2), Set(CACHE, f"{n:03}", b"", SECOND))
    restored._moment.cluster_version = 1  # A restore evicts nothing, whatever it knows so far.
    for chunk in machine.snapshot():
        restored.restore(chunk)
    assert machine.size() == restored.size() == 20_000 // row_bytes


def test_a_steady_expiry_takes_one_entry_a_second():
    harness = CacheHarness(())
    for n in range(1, 51):
        harness.request(Set(CACHE, str(n), b"", n * SECOND // 10), n)
    harness.run()
    before = harness.log.moment.number
    for _ in range(125):
        harness.tick(0.05)
        harness.run()
    assert harness.log.machine.size() == 0
    assert harness.log.moment.number - before <= 6


@pytest.fixture
def expired():
    """A home whose values have just expired, and are not yet due for removal."""
    home = Queries()
    harness = home.harness
    for n, key in enumerate(["k", *map(str, range(expiry.EXPIRIES_MAX))]):
        harness.request(Set(CACHE, key, b"v", 1_000), n)
    harness.read("2", "other")
    harness.run()
    assert harness.home.read_now(CACHE, "k", harness.now).value == b"v"
    harness.tick(0.002)
    assert not harness.ports[harness.term].proposals
    harness.log.gone[CACHE, "k"] = harness.log.moment.number
    return home


def remove_expired(harness):
    for _ in range(2):
        harness.tick(0)
        harness.run()


def test_a_read_of_an_expired_value_waits_for_its_removal(expired):
    harness = expired.harness
    harness.reads.clear()
    assert harness.read_at_home(harness.term) is None
    harness.read("1")
    harness.run()
    assert not harness.reads
    remove_expired(harness)
    assert [read[:2] for read in harness.reads] == [("1", 0)]


QUERIES = {
    GetTtl(CACHE, "k"): Ttl(0, -1),
    Size(CACHE): Sized(0, 0),
    ListKeys(CACHE): KeyList((), False),
}


@pytest.mark.parametrize("query", QUERIES)
def test_a_query_sees_no_expired_value(expired, query):
    expired.harness.log.machine._moment = expired.harness.log.moment
    expired.send(query)
    remove_expired(expired.harness)
    assert expired.result() == QUERIES[query]


@pytest.mark.parametrize("query", QUERIES)
def test_a_waiting_query_learns_that_its_home_has_closed(expired, query):
    expired.send(query)
    expired.harness.depose(expired.harness.term)
    assert expired.responses == [(1, LOST)]


def test_a_query_goes_on_if_a_write_has_removed_the_values(expired):
    expired.send(Size(CACHE))
    expired.harness.log.machine.discard((CACHE, ""))
    expired.harness.tick(0)
    assert expired.result() == Sized(0, 0)


def test_waiting_queries_are_bounded(expired):
    for sequence in range(expiry.QUERIES_MAX + 1):
        expired.send(Size(CACHE), sequence)
    assert expired.result() == expiry.BUSY


def test_a_burst_of_expiries_does_not_pause_between_entries(monkeypatch):
    monkeypatch.setattr(expiry, "EXPIRIES_MAX", 2)
    harness = CacheHarness(())
    for n in range(1, 8):
        harness.request(Set(CACHE, str(n), b"", 1_000), n)
    harness.run()
    for _ in range(10):
        harness.tick(0.05)
        harness.run()
    assert harness.log.machine.size() == 0
