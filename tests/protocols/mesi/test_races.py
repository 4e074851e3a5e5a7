"""Races between cachers and the home, one by one, on the controllers themselves.

`simulation/test_cache_search.py` tries all orders of events within bounds; here the known ones have
their names (docs/cache-tests.md). `World` judges every read as it ends.
"""

from __future__ import annotations

import pytest

from coterie.protocols.mesi.cacher import Cacher
from coterie.protocols.mesi.home.writes import WriteBatch
from coterie.protocols.mesi.messages import Cleared, Delete, Invalidate, Set, Touch
from coterie.protocols.mesi.timing import HOME_LEASE_S, LEASE_S

from support.cache_harness import CACHE, GROUP, Reader, World

K = (CACHE, "k")


@pytest.fixture(autouse=True)
def all_are_told_by_publishing(monkeypatch: pytest.MonkeyPatch) -> None:
    """What is published may overtake what is sent; few holders would be told by themselves."""
    monkeypatch.setattr("coterie.protocols.mesi.home.invalidation.UNICAST_MAX", 0)


def warm(*readers: str, value: bytes = b"0") -> World:
    """All of them hold the line."""
    world = World(readers)
    world.set(value, 0)
    world.run()
    for reader in readers:
        world.read(reader)
        world.run()
    world.reads.clear()
    return world


def deliver(world: World, to: str, kind: str) -> None:
    """The first message of that kind to somebody arrives before all others."""
    places = [n for n, (who, message) in enumerate(world.wire) if (who, message[0]) == (to, kind)]
    world.deliver(places[0])


def overtaken() -> World:
    """What "a" asked for is on its way when a write is announced."""
    world = World(("a",))
    world.set(b"0", 0)
    world.run()
    world.read("a")
    world.deliver()
    world.confirm()  # the fill is on its way
    world.set(b"1", 1)
    deliver(world, "home1", "ask")
    deliver(world, "a", "invalidate")
    deliver(world, "home1", "want")  # the acknowledgement
    world.commit()
    assert (99, 1) in world.results
    return world


def test_a_fill_that_an_invalidation_overtook_is_not_kept() -> None:
    world = overtaken()
    world.run()
    assert [version for _, version, _ in world.reads] == [1], "who came before it is answered"
    assert world.read("a") is None, "no hit"
    world.run()
    assert world.reads[-1][1] == 2


def test_who_comes_after_an_acknowledgement_shares_no_earlier_flight() -> None:
    world = overtaken()
    world.read("a")  # begins after the write returned
    world.run()
    assert [version for _, version, _ in world.reads] == [1, 2]


def test_a_deletion_is_not_undone_by_a_fill_on_its_way() -> None:
    world = World(("a",))
    world.set(b"0", 0)
    world.run()
    world.read("a")
    world.deliver()
    world.confirm()
    world.ask(Delete(CACHE, "k"), 1)
    deliver(world, "home1", "ask")
    deliver(world, "a", "invalidate")
    world.run()
    assert world.read("a") is None
    world.run()
    assert world.reads[-1][1] == 0, "it is gone"


def test_a_late_invalidation_spares_a_line_fetched_since() -> None:
    world = warm("a")
    world.set(b"1", 1)
    world.deliver()
    late = next(message for _, message in world.wire if message[0] == "invalidate")
    world.run()
    world.read("a")
    world.run()
    world.wire.append(("a", late))
    world.run()
    assert world.read("a") is not None, "a hit"


def test_an_invalidation_of_what_was_never_here_leaves_nothing() -> None:
    reader = Reader(World(()), "a")
    before = len(reader.shelf.lines), len(reader.cacher.flights), len(reader.cacher.writes)
    for key in ("x", ""):
        message = Invalidate(GROUP, 1, "unheard of", ((key, 5, ("a",)),))
        reader.cacher.invalidated(message)
    after = len(reader.shelf.lines), len(reader.cacher.flights), len(reader.cacher.writes)
    assert before == after == (0, 0, 0) and list(reader.cacher.lines.by_cache) == [""]
    ((_, wants),) = reader.cacher.flush(0.0)
    assert len(wants.acks) == 2, "it is acknowledged all the same"


def test_what_was_pushed_out_leaves_the_directory() -> None:
    """The LRU tells nobody; the home keeps at most twice as many rows as there is room for."""
    world = World(("a",))
    world.readers["a"] = Reader(world, "a", capacity=3)
    for number in range(50):
        world.read("a", f"k{number}")
        world.run()
    holder = world.home.directory.holders["a"]
    assert len(world.readers["a"].shelf.lines) == 3 and len(holder.rows) <= 6
    world.set(b"1", 1, key="k46")
    world.run()
    assert (99, 1) in world.results and (CACHE, "k46") not in holder.rows


def test_the_lines_of_the_dead_are_forgotten() -> None:
    world = warm("a", "b")
    world.restart("a")
    world.run(lose="grants")
    world.tick(HOME_LEASE_S + 0.5)
    world.tick(0.5)
    directory = world.home.directory
    assert "a" not in directory.holders
    assert all(holder.name != "a" for held in directory.held.values() for holder in held)


def test_a_write_waits_for_a_dead_holder_no_longer_than_its_lease() -> None:
    world = warm("a", "b")
    world.restart("a")
    began = world.now
    world.set(b"1", 1)
    world.run()
    assert (99, 1) not in world.results, "it may be reading still"
    while (99, 1) not in world.results:
        world.tick(0.01)
        world.run()
    assert LEASE_S <= world.now - began <= LEASE_S + 0.3


def test_without_published_frames_a_write_finds_its_holders() -> None:
    world = warm("a", "b")
    world.set(b"1", 1)
    world.run(lose="invalidate")
    began = world.now
    while (99, 1) not in world.results:
        world.tick(0.01)
        world.run(lose="invalidate")
    assert world.now - began < 0.1, "by itself, and not by the end of a lease"
    assert world.read("a") is None and world.read("b") is None


def test_a_home_that_is_cut_off_renews_no_lease() -> None:
    world = warm("a")
    for _ in range(10):  # the home hears the reader, and no majority confirms the home
        world.tick(0.2)
        while world.wire:
            world.deliver()
    assert world.home.port.reads, "it was asked"  # type: ignore[attr-defined]
    assert world.read("a") is None, "no hit"


def test_what_a_new_home_told_an_old_sharer_does_not_take_back() -> None:
    """The sharer is cut off, and knows of no other home."""
    world = World(("a", "b"))
    world.set(b"0", 0)
    world.run()
    world.read("a")
    world.run()
    world.elect()
    world.cut_off = ("a", "home1")
    world.learn("b")
    world.set(b"1", 1)
    world.read("b")
    world.run()
    assert world.read("a") is not None, "nobody was told more yet"
    world.reads.clear()
    for _ in range(25):
        if not world.reads:
            world.tick(0.05, wake=False)
            world.run()
    assert [read[:2] for read in world.reads] == [("b", 2)]
    assert world.read("a") is None, "no hit"


def test_a_write_retried_over_a_failover_returns_after_the_old_leases() -> None:
    world = warm("a")
    world.set(b"1", 1)
    world.deliver()
    world.commit()  # applied; "a" has not heard of it
    assert (99, 1) not in world.results
    world.elect()
    world.depose(1)
    world.wire.clear()
    world.retry(1)
    world.run()
    assert (99, 1) not in world.results, "the log remembers the answer, and 'a' reads the old value"
    assert world.read("a") is not None
    while (99, 1) not in world.results:
        world.tick(0.05, wake=False)
        world.run()
    assert world.read("a") is None


def test_a_dead_writer_leaves_its_value_behind() -> None:
    world = warm("1", "2")
    world.write_near("1", Set(CACHE, "k", b"last words"), 1)
    world.run()
    assert world.readers["1"].shelf.state(K) == "E"
    world.restart("1")
    world.read("2")
    world.run()
    assert world.reads[-1][1] == 2 and world.readers["2"].shelf.lines[K].value == b"last words"


def test_many_who_miss_at_once_ask_once() -> None:
    world = World(("a", "b", "c", "d"))
    for number in range(1000):
        world.read("abcd"[number % 4])
    assert len(world.wire) == 4
    world.run()
    assert len(world.reads) == 1000 and world.home.counts["fetches"] == 4


def test_nothing_grows_beyond_the_capacity() -> None:
    world = World(("a",))
    one = world.readers["a"] = Reader(world, "a", capacity=5)
    for number in range(500):
        world.read("a", f"k{number % 40}")
        if number % 3 == 0:
            world.set(b"v", number, key=f"k{number % 20}")
        world.run()
        world.now += 0.01
        assert len(one.shelf.lines) <= 5 and len(one.shelf._miss_causes) <= 5
    cacher = one.cacher
    assert not (cacher.flights or cacher.fetches.unsent or cacher.invalidator.acks or cacher.writes)
    oldest = next(iter(cacher._sent.values()))
    assert oldest > world.now - LEASE_S - 0.02, "what no lease counts from any more is forgotten"


def test_samples_see_what_is_stale(monkeypatch: pytest.MonkeyPatch) -> None:
    """Nothing, unless a rule is taken out: here a write waits for no acknowledgement."""
    monkeypatch.setattr("coterie.protocols.mesi.eviction.SAMPLE_EVERY", 1)
    for rule, stale in ((None, 0), (lambda self: self.invalidation and not self.unapplied, 1)):
        if rule is not None:
            monkeypatch.setattr(WriteBatch, "finished", property(rule))
        world = warm("a")
        world.set(b"1", 1)
        if rule is not None:
            world.deliver()
            world.commit()
            world.wire.clear()  # the invalidation is lost
        world.run()
        one = world.readers["a"]
        one.shelf.hit(K)
        world.turn_of(one)
        world.run()
        assert one.cacher.counts["stale"] == stale


def test_a_clearing_reaches_the_last_writer_too() -> None:
    """It waits for the write before it, whose writer is given the line; then that must go."""
    world = World(("1", "2"))
    world.read("1")
    world.run()  # it has a lease
    world.reads.clear()
    world.write_near("1", Set(CACHE, "k", b"1"), 1)
    world.deliver()  # the home has the write
    world.clear(2)
    world.deliver()  # and the clearing, which waits for it
    world.run()
    assert isinstance(world.results[99, 2], Cleared)
    assert world.read("1") is None, "no hit"
    world.run()
    assert world.reads == [("1", 0, "E")]


def test_a_late_write_does_not_speak_for_the_line_of_a_later_one() -> None:
    """A client writes twice, and the first arrives last: what it said when it sent that one says
    nothing of the line that the other brought it."""
    world = World(("1",))
    world.read("1")
    world.write_near("1", Set(CACHE, "k", b"late"), 1)
    world.write_near("1", Set(CACHE, "k", b"early"), 2)
    world.deliver()  # the read waits for a round
    world.deliver(1)  # the second write
    world.confirm()  # the read waits for the write
    world.deliver()  # the first write waits for the reader
    world.commit()
    world.run()
    assert [world.results[1, sequence].version for sequence in (1, 2)] == [2, 1]  # type: ignore[attr-defined]
    assert world.read("1") is None, "no hit"
    world.run()
    assert world.reads[-1][1] == 2


def test_a_writer_keeps_no_line_whose_value_was_given_less_time_meanwhile() -> None:
    world = World(("7", "8"))
    world.read("7", "other")
    world.run()
    world.write_near("7", Set(CACHE, "k", b"v"), 1)
    world.ask(Touch(CACHE, "k", 1_000_000), 2)
    world.run()
    for _ in range(15):
        world.tick(0.1)
        world.run()
    assert world.log.machine.look(K) is None, "it has ended"
    assert world.read("7") is None, "nothing of it is left here"


def test_a_writer_keeps_a_line_with_a_ttl_of_its_own() -> None:
    world = World(("7",))
    world.read("7", "other")
    world.run()
    world.write_near("7", Set(CACHE, "k", b"v", 1_000_000), 1)
    world.run()
    assert world.read("7") is not None


def test_a_key_that_is_written_all_the_time_has_its_writes_answered() -> None:
    """Each write comes while the last one is on its way through the log."""
    world = World(())
    home, port = world.home, world.ports[1]
    for number in range(200):
        under_way, port.proposals = port.proposals, []
        world.set(b"v", number)
        world.deliver()
        for command, token in under_way:
            token.done(world.log.apply(command, int(world.now * 1e6)))
        world.settle(home)
        world.now += 0.002
    assert len(world.results) > 180


def test_what_was_given_in_no_session_is_not_kept_by_a_later_one(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    """The directory is full; a place in it becomes free between two lines of one answer."""
    monkeypatch.setattr("coterie.protocols.mesi.home.directory.HOLDERS_MAX", 1)
    world = World(("a", "b"))
    world.read("b", "other")
    world.run()
    home, port, reader = world.home, world.ports[1], world.readers["a"]
    home.until = 0.0  # it needs a round, so that both are answered together
    ends = home.directory.holders["b"].until
    world.now = ends - 0.01
    for key in ("k1", "k2"):
        reader.cacher.read((CACHE, key), ((CACHE, key), "a", 0, False), world.now)
    world.turn_of(reader)
    world.deliver()
    looked = iter([ends - 0.01] * 2)
    monkeypatch.setattr(port, "clock", lambda: next(looked, ends + 0.01))
    world.confirm()
    world.now = ends + 0.02
    monkeypatch.undo()
    world.run()
    assert set(reader.shelf.lines) <= set(home.directory.held)


def test_what_is_let_go_is_told_before_what_is_asked_for() -> None:
    """The line that is owed is asked for again in the same turn, with a thousand others."""
    world = World(("a",))
    reader = world.readers["a"] = Reader(world, "a", capacity=10)
    for number in range(21):
        world.read("a", f"k{number}")
        if number < 20:
            world.run()
    while not any(message[0] == "grants" for _, message in world.wire):
        if world.wire:
            world.deliver()
        else:
            world.confirm()
    grants = world.wire.pop()[1][1]
    [(_, owed, _)] = grants.owed
    reader.cacher.granted(GROUP, grants)
    for key in [*(f"x{number}" for number in range(999)), owed]:
        reader.cacher.read((CACHE, key), ((CACHE, key), "a", 0, False), world.now)
    world.turn_of(reader)
    world.run()
    world.set(b"new", 1, key=owed)
    world.run()
    world.read("a", owed)
    world.run()
    assert world.reads[-1] is not None


def test_a_home_counts_what_a_near_cache_has_written_too() -> None:
    world = World(("5",))
    world.readers["5"] = Reader(world, "5", capacity=3)
    world.read("5")
    world.run()
    for number in range(100):
        world.write_near("5", Set(CACHE, f"w{number}", b"x"), number + 1)
        world.run()
    assert len(world.home.directory.holders["5"].rows) <= 10


def test_who_just_came_is_not_told_that_nobody_answers() -> None:
    cacher = Cacher("a", lambda: 0.0, lambda name: GROUP, timeout_s=2.0)
    cacher.read(K, "early", 0.0)
    cacher.flush(0.0)
    cacher.read(K, "late", 1.9)
    cacher.on_deadline(2.0)
    told, cacher.answered = cacher.answered, []
    assert [who for who, _ in told] == ["early"]


def test_misses_are_counted_by_their_cause() -> None:
    world = World(("a",))
    one = world.readers["a"] = Reader(world, "a", capacity=2)

    def missed(*keys: str) -> dict[str, int]:
        before = one.cacher.status()["misses"]
        for key in keys:
            world.read("a", key)
            world.run()
        after = one.cacher.status()["misses"]
        return {
            cause: after[cause] - before[cause] for cause in after if after[cause] > before[cause]
        }

    assert missed("x", "y", "x") == {"cold": 2}
    assert missed("z", "y") == {"cold": 1, "capacity": 1}
    world.set(b"1", 1, key="y")
    world.run()
    assert missed("y") == {"coherence": 1}
    world.now += LEASE_S
    assert missed("y") == {"lease": 1}
    world.ask(Set(CACHE, "y", b"2", 1_000), 2)
    world.run()
    assert missed("y") == {"coherence": 1}
    world.now += 0.001
    assert missed("y") == {"ttl": 1}
    assert one.cacher.status()["evictions"] == 2


def test_shared_fetches_and_writes_that_waited_for_a_lease_are_counted() -> None:
    world = warm("a", "b")
    world.restart("a")
    world.set(b"1", 1)
    world.run()
    for _ in range(3):
        world.read("b")
    while (99, 1) not in world.results:
        world.tick(0.01)
        world.run()
    told = world.home.status()
    assert (told["invalidated"], told["acknowledged"], told["lease_waits"]) == (2, 1, 1)
    assert world.readers["b"].cacher.status()["coalesced"] == 2
