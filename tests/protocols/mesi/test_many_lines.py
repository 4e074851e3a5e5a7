"""No turn of a holder grows with the number of its lines."""

import pytest

from coterie.protocols.mesi.cacher import Cacher, eviction, lines
from coterie.protocols.mesi.cacher.eviction import POLICIES, Lease, Line
from coterie.protocols.mesi.handover import leases
from coterie.protocols.mesi.home import writes
from coterie.protocols.mesi.messages import LineGrants, WriteBack
from coterie.protocols.plugin import FOREVER

from support.cache_harness import CACHE, CacheHarness

NAMES = [(CACHE, str(number)) for number in range(4_000)]
CLEAR = LineGrants(1, 1, owed=((CACHE, "", 6),))


def line(group, as_of=5):
    return Line(b"v", as_of, as_of, "S", Lease(group, 1, 1, FOREVER), FOREVER, FOREVER)


def full(policy="lru"):
    """Even keys are in group 1, and odd ones in group 2."""
    cacher = Cacher("a", lambda: 0.0, lambda name: pytest.fail("a line was hashed"))
    lru = cacher.open_lru(CACHE, len(NAMES), policy)
    for number, name in enumerate(NAMES):
        lru.put(name, line(1 + number % 2))
    return cacher, lru


def sweep(cacher, lru):
    now = 0.0
    while now is not None:
        before = len(lru.lines)
        cacher.flush(now)
        assert before - len(lru.lines) <= lines.SWEEP_MAX
        now = cacher.deadline()
    lru.check()


@pytest.mark.parametrize("policy", POLICIES)
def test_a_partition_is_invalidated_at_once_and_freed_in_steps(policy):
    cacher, lru = full(policy)
    cacher.granted(1, CLEAR)
    assert len(lru.lines) == len(NAMES)
    for hit in lru.hit, lru.hit_bounded:
        assert list(filter(hit, NAMES)) == NAMES[1::2]
    lru.samples.clear()
    assert cacher.status()["lines"]["S"] == len(NAMES) // 2
    assert lru.missed(NAMES[0]) == "coherence"
    assert cacher.flush(0.0)[0][1].acks == CLEAR.owed
    sweep(cacher, lru)
    assert set(lru.lines) == set(NAMES[1::2])


def test_a_later_line_outlasts_the_sweep_and_a_repeated_invalidation():
    cacher, lru = full()
    cacher.granted(1, CLEAR)
    lru.put(NAMES[0], line(1, as_of=6))
    cacher.granted(1, CLEAR)
    sweep(cacher, lru)
    assert lru.hit(NAMES[0]).version == 6
    lru.put(NAMES[2], line(1, as_of=5))
    cacher.granted(1, CLEAR)
    assert lru.hit(NAMES[2]) is None


def test_a_removed_cache_is_freed_in_steps():
    cacher, lru = full()
    cacher.remove_lru(CACHE)
    assert len(lru.lines) == len(NAMES) and not any(map(lru.hit, NAMES))
    sweep(cacher, lru)
    assert not lru.lines


def test_lines_are_counted_in_steps(monkeypatch):
    monkeypatch.setattr(eviction, "COUNT_STEP", 1_000)
    _, lru = full()
    assert [counts["S"] for counts in lru.by_state()] == [0, *[1_000] * 4]


def test_a_renewal_revives_no_line_that_awaits_the_sweep(monkeypatch):
    monkeypatch.setattr(lines, "SWEEP_MAX", 0)
    harness = CacheHarness(("a",), idle=True)
    harness.set(b"old", 1)
    harness.read("a")
    harness.run()
    harness.tick(2.0)
    harness.clear(2)
    harness.run()
    harness.read("a")
    harness.run()
    assert harness.reads[-1][1] == 0


def test_a_slow_holder_gets_one_recall():
    harness = CacheHarness(("a",), handovers=True)
    harness.read("a")
    harness.run()
    harness.hand_over()
    for _ in range(8):
        harness.tick(0.11, wake=False)
    assert [to for to, _ in harness.wire].count("a") == 1


@pytest.mark.parametrize("moves", [False, True], ids=["clear", "handover"])
def test_owned_lines_are_recalled_a_few_at_a_time(moves, monkeypatch):
    monkeypatch.setattr(leases if moves else writes, "RECALLS_MAX", 3)
    harness = CacheHarness(("1",), handovers=True)
    for sequence, name in enumerate(NAMES[:10]):
        harness.write_near("1", WriteBack(*name, b"v", 0, 0, 100), sequence)
    harness.run()
    assert len(harness.home.directory.owners) == 10
    if moves:
        harness.hand_over()
    else:
        harness.clear(1)
        harness.deliver()
    owed = [row for to, message in harness.wire if to == "1" for row in message[1].owed]
    assert len([key for _, key, _ in owed if key]) == 3
    harness.run()
    harness.check()
    assert not harness.home.directory.owners
    assert harness.home.port.handovers.transferring if moves else harness.results[99, 1].count == 10
