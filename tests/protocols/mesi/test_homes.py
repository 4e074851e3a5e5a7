"""How homes tell and are believed: as few frames as will do, and none too few."""

from __future__ import annotations

import pytest

from coterie.protocols.checking import BAD_NAME
from coterie.protocols.mesi.cacher.cacher import SAMPLE_S
from coterie.protocols.mesi.eviction import SAMPLE_EVERY
from coterie.protocols.mesi.home.home import ReadRound
from coterie.protocols.mesi.home.invalidation import UNICAST_MAX
from coterie.protocols.mesi.messages import LINEAR, Attend, Wants
from coterie.protocols.mesi.timing import ROUND_S
from coterie.protocols.mesi.validation import validate

from support.cache_harness import CACHE, World


def sharing(count: int) -> World:
    """So many readers hold the line."""
    world = World([f"r{number}" for number in range(count)])
    world.set(b"1", 1)
    world.run()
    for reader in world.readers:
        world.read(reader)
        world.run()
    return world


@pytest.mark.parametrize(
    ("count", "kind"), [(UNICAST_MAX, "grants"), (UNICAST_MAX + 1, "invalidate")]
)
def test_few_holders_are_told_by_themselves(count: int, kind: str) -> None:
    world = sharing(count)
    world.set(b"2", 2)
    world.deliver()
    assert [message[0] for _, message in world.wire] == [kind] * count
    world.run()
    assert (99, 2) in world.results


def test_a_home_that_was_confirmed_answers_at_once_for_a_while() -> None:
    world = World()
    port = world.ports[world.term]
    world.read("a")
    world.deliver()
    assert port.reads, "nobody has confirmed it yet"
    world.run()
    world.read("b")
    world.deliver()
    assert not port.reads
    world.run()
    assert [reader for reader, _, _ in world.reads] == ["a", "b"]
    world.tick(ROUND_S)
    world.read("c")
    world.deliver()
    assert port.reads, "that was too long ago"


def test_the_time_counts_from_the_start_of_the_round() -> None:
    world = World()
    world.read("a")
    world.deliver()
    world.tick(ROUND_S, wake=False)
    world.confirm()
    assert world.home.until <= world.now


def test_the_next_home_is_silent_until_the_last_lease_of_the_one_before_has_ended() -> None:
    """Which was confirmed just before the election, and gave it to one who did not know better."""
    world = World(["a"])
    world.set(b"1", 1)
    world.run()
    world.home.confirmed(ReadRound(world.home, world.now, {}, []))
    world.elect()
    world.now += ROUND_S - 0.001
    world.read("a")
    world.deliver()
    world.deliver()
    assert world.reads == [("a", 1, "E")], "the old home answered at once"
    world.set(b"2", 2)
    while (99, 2) not in world.results:
        world.tick(0.01, wake=False)
        world.run(lose="want")
    world.read("a")


def test_hits_are_compared_with_the_home_only_so_often() -> None:
    world = sharing(1)
    one = world.readers["r0"]

    def compared() -> int:
        for _ in range(SAMPLE_EVERY):
            assert one.shelf.hit((CACHE, "k")) is not None
        world.turn_of(one)
        world.run()
        return one.cacher.counts["sampled"]

    assert compared() == 1
    assert compared() == 1, "too soon"
    world.now += SAMPLE_S
    assert compared() == 2


@pytest.mark.parametrize("name", [("c", ""), ("c", "x" * 256), ("", "k"), ("c", "a\nb")])
def test_a_home_gives_a_near_cache_nothing_by_a_bad_name(name: tuple[str, str]) -> None:
    """It would keep the name, and tell it to others."""
    good = ("c", "k", LINEAR)
    assert validate(Attend(Wants(1, 100, True, (good,)))) is None
    assert validate(Attend(Wants(1, 100, True, (good, (*name, LINEAR))))) is BAD_NAME
