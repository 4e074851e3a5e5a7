"""Known races between cachers and homes. The harness checks every read for staleness."""

from __future__ import annotations

import pytest

from coterie.protocols.mesi.cacher import Cacher
from coterie.protocols.mesi.home.directory import IDLE_S
from coterie.protocols.mesi.home.writes import WriteBatch
from coterie.protocols.mesi.messages import Cleared, Delete, Invalidate, Set, Touch
from coterie.protocols.mesi.timing import HOME_LEASE_S, LEASE_S

from support.cache_harness import CACHE, GROUP, CacheHarness, Reader

K = (CACHE, "k")


@pytest.fixture(autouse=True)
def always_broadcast(monkeypatch: pytest.MonkeyPatch) -> None:
    """What is published may overtake what is sent; few holders would be told by themselves."""
    monkeypatch.setattr("coterie.protocols.mesi.home.invalidation.UNICAST_MAX", 0)


def warm(*readers: str, value: bytes = b"0") -> CacheHarness:
    """All of them hold the line."""
    harness = CacheHarness(readers)
    harness.set(value, 0)
    harness.run()
    for reader in readers:
        harness.read(reader)
        harness.run()
    harness.reads.clear()
    return harness


def deliver(harness: CacheHarness, to: str, kind: str) -> None:
    """The first message of that kind to somebody arrives before all others."""
    places = [n for n, (who, message) in enumerate(harness.wire) if (who, message[0]) == (to, kind)]
    harness.deliver(places[0])


def overtaken() -> CacheHarness:
    """What "a" asked for is on its way when a write is announced."""
    harness = CacheHarness(("a",))
    harness.set(b"0", 0)
    harness.run()
    harness.read("a")
    harness.deliver()
    harness.confirm()
    harness.commit()  # "a" is listed, and the fill is on its way
    harness.set(b"1", 1)
    deliver(harness, "home1", "request")
    deliver(harness, "a", "invalidate")
    deliver(harness, "home1", "line_requests")  # the acknowledgement
    harness.commit()
    assert (99, 1) in harness.results
    return harness


def test_a_fill_that_an_invalidation_overtook_is_not_kept() -> None:
    harness = overtaken()
    harness.run()
    versions = [version for _, version, _ in harness.reads]
    assert versions == [harness.version_of(0)], "who came before it is answered"
    assert harness.read("a") is None, "no hit"
    harness.run()
    assert harness.reads[-1][1] == harness.version_of(1)


def test_a_read_after_an_ack_does_not_share_an_earlier_fetch() -> None:
    harness = overtaken()
    harness.read("a")  # begins after the write returned
    harness.run()
    versions = [version for _, version, _ in harness.reads]
    assert versions == [harness.version_of(0), harness.version_of(1)]


def test_a_deletion_is_not_undone_by_a_fill_in_flight() -> None:
    harness = CacheHarness(("a",))
    harness.set(b"0", 0)
    harness.run()
    harness.read("a")
    harness.deliver()
    harness.confirm()
    harness.request(Delete(CACHE, "k"), 1)
    deliver(harness, "home1", "request")
    deliver(harness, "a", "invalidate")
    harness.run()
    assert harness.read("a") is None
    harness.run()
    assert harness.reads[-1][1] == 0, "it is gone"


def test_a_late_invalidation_spares_a_line_fetched_since() -> None:
    harness = warm("a")
    harness.set(b"1", 1)
    harness.deliver()
    late = next(message for _, message in harness.wire if message[0] == "invalidate")
    harness.run()
    harness.read("a")
    harness.run()
    harness.wire.append(("a", late))
    harness.run()
    assert harness.read("a") is not None, "a hit"


def test_invalidating_an_uncached_line_leaves_no_state() -> None:
    reader = Reader(CacheHarness(()), "a")
    before = len(reader.lru.lines), len(reader.cacher.flights), len(reader.cacher.writes)
    for key in ("x", ""):
        message = Invalidate(GROUP, 1, "unheard of", ((key, 5, ("a",)),))
        reader.cacher.invalidated(message)
    after = len(reader.lru.lines), len(reader.cacher.flights), len(reader.cacher.writes)
    assert before == after == (0, 0, 0) and list(reader.cacher.lines.by_cache) == [""]
    ((_, line_requests),) = reader.cacher.flush(0.0)
    assert len(line_requests.acks) == 2, "it is acknowledged all the same"


def test_evicted_lines_leave_the_directory() -> None:
    """The LRU tells nobody; the home keeps at most twice as many rows as there is room for."""
    harness = CacheHarness(("a",))
    harness.readers["a"] = Reader(harness, "a", capacity=3)
    for number in range(50):
        harness.read("a", f"k{number}")
        harness.run()
    holder = harness.home.directory.holders["a"]
    assert len(harness.readers["a"].lru.lines) == 3 and len(holder.rows) <= 6
    harness.set(b"1", 1, key="k46")
    harness.run()
    assert (99, 1) in harness.results and (CACHE, "k46") not in holder.rows


def test_dead_holders_leave_the_directory() -> None:
    harness = warm("a", "b")
    harness.restart("a")
    harness.run(lose="grants")
    harness.tick(HOME_LEASE_S + IDLE_S + 1)
    directory = harness.home.directory
    assert "a" not in directory.holders
    assert all(holder.name != "a" for held in directory.held.values() for holder in held)


def test_a_write_waits_for_a_dead_holder_no_longer_than_its_lease() -> None:
    harness = warm("a", "b")
    harness.restart("a")
    began = harness.now
    harness.set(b"1", 1)
    harness.run()
    assert (99, 1) not in harness.results, "it may be reading still"
    while (99, 1) not in harness.results:
        harness.tick(0.01)
        harness.run()
    assert LEASE_S <= harness.now - began <= LEASE_S + 0.3


def test_without_published_frames_a_write_finds_its_holders() -> None:
    harness = warm("a", "b")
    harness.set(b"1", 1)
    harness.run(lose="invalidate")
    began = harness.now
    while (99, 1) not in harness.results:
        harness.tick(0.01)
        harness.run(lose="invalidate")
    assert harness.now - began < 0.1, "by itself, and not by the end of a lease"
    assert harness.read("a") is None and harness.read("b") is None


def test_a_home_that_is_cut_off_renews_no_lease() -> None:
    harness = warm("a")
    for _ in range(10):  # the home hears the reader, and no majority confirms the home
        harness.tick(0.2)
        while harness.wire:
            harness.deliver()
    assert harness.home.port.reads, "it was asked"  # type: ignore[attr-defined]
    assert harness.read("a") is None, "no hit"


def test_an_old_sharer_is_not_stale_after_failover() -> None:
    """The sharer is cut off, and knows of no other home."""
    harness = CacheHarness(("a", "b"))
    harness.set(b"0", 0)
    harness.run()
    harness.read("a")
    harness.run()
    harness.elect()
    harness.cut_off = ("a", "home1")
    harness.learn("b")
    harness.set(b"1", 1)
    harness.read("b")
    harness.run()
    assert harness.read("a") is not None, "nobody was told more yet"
    harness.reads.clear()
    for _ in range(25):
        if not harness.reads:
            harness.tick(0.05, wake=False)
            harness.run()
    assert [read[:2] for read in harness.reads] == [("b", harness.version_of(1))]
    assert harness.read("a") is None, "no hit"


def test_a_write_retried_over_a_failover_returns_after_the_old_leases() -> None:
    harness = warm("a")
    harness.set(b"1", 1)
    harness.deliver()
    harness.commit()  # applied; "a" has not heard of it
    assert (99, 1) not in harness.results
    harness.elect()
    harness.depose(1)
    harness.wire.clear()
    harness.cut_off = ("a",)
    harness.retry(1)
    harness.run()
    assert (99, 1) not in harness.results, (
        "the log remembers the answer, and 'a' reads the old value"
    )
    assert harness.read("a") is not None
    while (99, 1) not in harness.results:
        harness.tick(0.05, wake=False)
        harness.run()
    assert harness.read("a") is None


def test_a_dead_writer_leaves_its_value_behind() -> None:
    harness = warm("1", "2")
    harness.write_near("1", Set(CACHE, "k", b"last words"), 1)
    harness.run()
    assert harness.readers["1"].lru.state(K) == "E"
    harness.restart("1")
    harness.read("2")
    harness.run()
    assert harness.reads[-1][1] == harness.version_of(1, client=1)
    assert harness.readers["2"].lru.lines[K].value == b"last words"


def test_concurrent_misses_share_one_fetch() -> None:
    harness = CacheHarness(("a", "b", "c", "d"))
    for number in range(1000):
        harness.read("abcd"[number % 4])
    assert len(harness.wire) == 4
    harness.run()
    assert len(harness.reads) == 1000 and harness.home.counts["fetches"] == 4


def test_nothing_grows_beyond_the_capacity() -> None:
    harness = CacheHarness(("a",))
    one = harness.readers["a"] = Reader(harness, "a", capacity=5)
    for number in range(500):
        harness.read("a", f"k{number % 40}")
        if number % 3 == 0:
            harness.set(b"v", number, key=f"k{number % 20}")
        harness.run()
        harness.now += 0.01
        assert len(one.lru.lines) <= 5 and len(one.lru._miss_causes) <= 5
    cacher = one.cacher
    assert not (cacher.flights or cacher.fetches.unsent or cacher.invalidator.acks or cacher.writes)
    oldest = next(iter(cacher._sent.values()))
    assert oldest > harness.now - LEASE_S - 0.02, "what no lease counts from any more is forgotten"


def test_samples_see_what_is_stale(monkeypatch: pytest.MonkeyPatch) -> None:
    """Nothing, unless a rule is taken out: here a write waits for no acknowledgement."""
    monkeypatch.setattr("coterie.protocols.mesi.cacher.eviction.SAMPLE_EVERY", 1)
    monkeypatch.setattr("coterie.protocols.mesi.cacher.cacher.FEW_SAMPLES_S", 0)
    for rule, stale in ((None, 0), (lambda self: self.invalidation and not self.unapplied, 1)):
        if rule is not None:
            monkeypatch.setattr(WriteBatch, "finished", property(rule))
        harness = warm("a")
        harness.set(b"1", 1)
        if rule is not None:
            harness.deliver()
            harness.commit()
            harness.wire.clear()  # the invalidation is lost
        harness.run()
        one = harness.readers["a"]
        one.lru.hit(K)
        harness.turn_of(one)
        harness.run()
        assert one.cacher.counts["stale"] == stale


def test_a_clearing_reaches_the_last_writer_too() -> None:
    """It waits for the write before it, whose writer is given the line; then that must go."""
    harness = CacheHarness(("1", "2"))
    harness.read("1")
    harness.run()  # it has a lease
    harness.reads.clear()
    harness.write_near("1", Set(CACHE, "k", b"1"), 1)
    harness.deliver()  # the home has the write
    harness.clear(2)
    harness.deliver()  # and the clearing, which waits for it
    harness.run()
    assert isinstance(harness.results[99, 2], Cleared)
    assert harness.read("1") is None, "no hit"
    harness.run()
    assert harness.reads == [("1", 0, "E")]


def test_a_late_write_does_not_acknowledge_a_later_line() -> None:
    """A client writes twice, and the first arrives last: what it said when it sent that one says
    nothing of the line that the other brought it."""
    harness = CacheHarness(("1",))
    harness.read("1")
    harness.write_near("1", Set(CACHE, "k", b"late"), 1)
    harness.write_near("1", Set(CACHE, "k", b"early"), 2)
    harness.deliver()  # the read waits for a round
    harness.deliver(1)  # the second write
    harness.confirm()  # the read waits for the write
    harness.deliver()  # the first write waits for the reader
    harness.commit()
    harness.run()
    assert harness.version_of(1, client=1) > harness.version_of(2, client=1)
    assert harness.read("1") is None, "no hit"
    harness.run()
    assert harness.reads[-1][1] == harness.version_of(1, client=1)


def test_a_writer_keeps_no_line_whose_value_was_given_less_time_meanwhile() -> None:
    harness = CacheHarness(("7", "8"))
    harness.read("7", "other")
    harness.run()
    harness.write_near("7", Set(CACHE, "k", b"v"), 1)
    harness.request(Touch(CACHE, "k", 1_000_000), 2)
    harness.run()
    for _ in range(15):
        harness.tick(0.1)
        harness.run()
    assert harness.log.machine.lookup(K) is None, "it has ended"
    assert harness.read("7") is None, "nothing of it is left here"


def test_a_writer_keeps_a_line_with_a_ttl_of_its_own() -> None:
    harness = CacheHarness(("7",))
    harness.read("7", "other")
    harness.run()
    harness.write_near("7", Set(CACHE, "k", b"v", 1_000_000), 1)
    harness.run()
    assert harness.read("7") is not None


def test_a_key_that_is_written_all_the_time_has_its_writes_answered() -> None:
    """Each write comes while the last one is on its way through the log."""
    harness = CacheHarness(())
    home, port = harness.home, harness.ports[1]
    for number in range(200):
        under_way, port.proposals = port.proposals, []
        harness.set(b"v", number)
        harness.deliver()
        for command, token in under_way:
            token.done(harness.log.apply(command, int(harness.now * 1e6)))
        harness.settle(home)
        harness.now += 0.002
    assert len(harness.results) > 180


def test_fills_without_a_session_are_not_cached_under_a_later_one(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    """The directory is full; a place in it becomes free between two lines of one answer."""
    monkeypatch.setattr("coterie.protocols.mesi.home.directory.HOLDERS_MAX", 1)
    harness = CacheHarness(("a", "b"))
    harness.read("b", "other")
    harness.run()
    home, port, reader = harness.home, harness.ports[1], harness.readers["a"]
    home.until = 0.0  # it needs a round, so that both are answered together
    ends = home.directory.holders["b"].until
    harness.now = ends - 0.01
    for key in ("k1", "k2"):
        reader.cacher.read((CACHE, key), ((CACHE, key), "a", 0, False), harness.now)
    harness.turn_of(reader)
    harness.deliver()
    response = iter([ends - 0.01] * 2)
    monkeypatch.setattr(port, "clock", lambda: next(response, ends + 0.01))
    harness.confirm()
    harness.now = ends + 0.02
    monkeypatch.undo()
    harness.run()
    assert set(reader.lru.lines) <= set(home.directory.held)


def test_acks_are_sent_before_fetches() -> None:
    """The line that is owed is asked for again in the same turn, with a thousand others."""
    harness = CacheHarness(("a",))
    reader = harness.readers["a"] = Reader(harness, "a", capacity=10)
    for number in range(21):
        harness.read("a", f"k{number}")
        if number < 20:
            harness.run()
    while not any(message[0] == "grants" for _, message in harness.wire):
        if harness.wire:
            harness.deliver()
        else:
            harness.confirm()
    grants = harness.wire.pop()[1][1]
    [(_, owed, _)] = grants.owed
    reader.cacher.granted(GROUP, grants)
    for key in [*(f"x{number}" for number in range(999)), owed]:
        reader.cacher.read((CACHE, key), ((CACHE, key), "a", 0, False), harness.now)
    harness.turn_of(reader)
    harness.run()
    harness.set(b"new", 1, key=owed)
    harness.run()
    harness.read("a", owed)
    harness.run()
    assert harness.reads[-1] is not None


def test_a_home_counts_what_a_near_cache_has_written_too() -> None:
    harness = CacheHarness(("5",))
    harness.readers["5"] = Reader(harness, "5", capacity=3)
    harness.read("5")
    harness.run()
    for number in range(100):
        harness.write_near("5", Set(CACHE, f"w{number}", b"x"), number + 1)
        harness.run()
    assert len(harness.home.directory.holders["5"].rows) <= 10


def test_readers_time_out_individually() -> None:
    cacher = Cacher("a", lambda: 0.0, lambda name: GROUP, timeout_s=2.0)
    cacher.read(K, "early", 0.0)
    cacher.flush(0.0)
    cacher.read(K, "late", 1.9)
    cacher.on_deadline(2.0)
    reported, cacher.completed = cacher.completed, []
    assert [who for who, _ in reported] == ["early"]


def test_misses_are_counted_by_their_cause() -> None:
    harness = CacheHarness(("a",))
    one = harness.readers["a"] = Reader(harness, "a", capacity=2)

    def missed(*keys: str) -> dict[str, int]:
        before = one.cacher.status()["misses"]
        for key in keys:
            harness.read("a", key)
            harness.run()
        after = one.cacher.status()["misses"]
        return {
            cause: after[cause] - before[cause] for cause in after if after[cause] > before[cause]
        }

    assert missed("x", "y", "x") == {"cold": 2}
    assert missed("z", "y") == {"cold": 1, "capacity": 1}
    harness.set(b"1", 1, key="y")
    harness.run()
    assert missed("y") == {"coherence": 1}
    harness.now += LEASE_S
    assert missed("y") == {"lease": 1}
    harness.request(Set(CACHE, "y", b"2", 1_000), 2)
    harness.run()
    assert missed("y") == {"coherence": 1}
    harness.now += 0.001
    assert missed("y") == {"ttl": 1}
    assert one.cacher.status()["evictions"] == 2


def test_shared_fetches_and_writes_that_waited_for_a_lease_are_counted() -> None:
    harness = warm("a", "b")
    harness.restart("a")
    harness.set(b"1", 1)
    harness.run()
    for _ in range(3):
        harness.read("b")
    while (99, 1) not in harness.results:
        harness.tick(0.01)
        harness.run()
    reported = harness.home.status()
    assert (reported["invalidated"], reported["acknowledged"], reported["lease_waits"]) == (2, 1, 1)
    assert harness.readers["b"].cacher.status()["coalesced"] == 2
