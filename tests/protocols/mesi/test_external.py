"""Homes whose values are in a store outside, on the controllers themselves.

The real store has tests of its own (`sockets/test_redis_store.py`, `sockets/test_cache_redis.py`).
"""

from __future__ import annotations

from typing import Any

import msgspec
import pytest

from coterie.nodes.stores.memory import MemoryStore
from coterie.protocols.errors import NOT_REMEMBERED, Code
from coterie.protocols.mesi.home.external import CHECKPOINT_S
from coterie.protocols.mesi.messages import LINEAR, Delete, Increment, Read, Set, Wants
from coterie.protocols.mesi.store import Load, Loaded, RaiseFence, Save, Wipe
from coterie.protocols.mesi.timing import TAKEOVER_S
from coterie.protocols.plugin import Failure, Request, Result

from support.cache_harness import CACHE, GROUP, UNSURE, World

LAST = 1 << 62
"""Higher than any home's fence."""


def test_many_who_miss_at_once_are_one_question_to_the_store() -> None:
    world = World(("a", "b", "c", "d"), external=True)
    world.set(b"1", 1)
    world.run()
    for number in range(1000):
        world.read("abcd"[number % 4])
    while world.wire:
        world.deliver()
    world.confirm()
    assert [task.names for task, _ in world.ports[1].tasks] == [((CACHE, "k"),)]
    world.run()
    assert [version for _, version, _ in world.reads] == [1] * 1000


def test_what_one_answer_of_the_store_had_no_room_for_is_asked_for_again(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    monkeypatch.setattr("coterie.nodes.stores.memory.LOADED_BYTES", 50)  # two values of "v"
    world = World(("a",), external=True)
    keys = [f"k{number}" for number in range(5)]
    for number, key in enumerate(keys):
        world.set(b"v", number, key=key)
    world.run()
    for key in keys:
        world.readers["a"].cacher.read((CACHE, key), ((CACHE, key), "a", 0, False), world.now)
    world.turn_of(world.readers["a"])
    world.run()
    assert sorted(version for _, version, _ in world.reads) == [1, 2, 3, 4, 5]


def test_a_sample_that_fails_is_told_to_nobody(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("coterie.protocols.mesi.eviction.SAMPLE_EVERY", 1)
    world = World(("a",), external=True)
    for _ in range(2):  # the second is a hit
        world.read("a")
        world.run()
    one = world.readers["a"]
    world.turn_of(one)
    while not world.ports[1].tasks:
        world.confirm() if not world.wire else world.deliver()
    world.carry_out(unsure=True)
    world.run()
    assert len(world.reads) == 2 and not one.cacher.flights


def test_a_late_task_of_a_home_that_was_replaced_does_nothing() -> None:
    world = World(("a",), external=True)
    world.set(b"v", 1)
    world.run()
    world.clear(2)
    world.deliver()
    world.commit()  # the store is asked to wipe, and does it later
    world.elect()
    world.depose(1)
    world.learn("a")
    assert [type(task) for task in world.late] == [Wipe]
    world.tick(TAKEOVER_S)
    world.run()
    world.read("a")
    world.run()
    assert world.reads == [("a", 0, "E")], "what was committed is carried out by the next home"
    world.set(b"new", 3)
    world.run()
    world.read("a")
    world.run()
    world.land()  # the world compares the lines with the store
    assert world.read("a") is not None


def obey(self: MemoryStore, group: int, task: Any, carry_out: Any = MemoryStore.carry_out) -> Any:
    """A store without a fence does what a home asks that was shut out."""
    if type(task) is not RaiseFence:
        task = msgspec.structs.replace(task, token=1 << 60)
    return carry_out(self, group, task)


@pytest.mark.parametrize("fenced", [True, False])
def test_a_write_that_lands_late_does_not_come_after_one_that_has_ended(
    fenced: bool, monkeypatch: pytest.MonkeyPatch
) -> None:
    """The later value leaves nothing in the store to compare with (seed 3554)."""
    if not fenced:
        monkeypatch.setattr(MemoryStore, "carry_out", obey)
    world = World((), external=True)
    world.set(b"old", 1)
    world.deliver()
    world.commit()
    world.carry_out(unsure=True)
    assert [type(task) for task in world.late] == [Save]
    world.tick(1.0)
    world.run()  # it was saved again, and answered
    world.ask(Set(CACHE, "k", b"new", ttl_us=100_000), 2)
    world.run()
    world.tick(0.2)
    world.land()
    assert stored(world, "k") == [None if fenced else b"old"]


def test_what_is_saved_does_not_pile_up_in_the_log() -> None:
    world = World((), external=True)
    for number in range(2_000):
        world.set(b"v", number, key=f"k{number}")
    world.run()
    assert len(world.results) == 2_000
    for _ in range(2):
        world.tick(CHECKPOINT_S)
        world.run()
    assert not world.log.machine.unsaved


def test_what_has_ended_is_not_saved_again_by_the_next_home() -> None:
    world = World((), external=True)
    world.set(b"v", 0, key="other")
    world.run()
    world.tick(CHECKPOINT_S)  # the log is told what is saved, and then not for a while
    world.run()
    world.ask(Set(CACHE, "short", b"v", ttl_us=200_000), 1)
    world.ask(Set(CACHE, "long", b"v", ttl_us=60_000_000), 2)
    world.run()
    world.elect()
    world.depose(1)
    world.tick(TAKEOVER_S)
    world.run()
    assert world.store is not None and len(world.log.machine.unsaved) == 2
    names = ((CACHE, "short"), (CACHE, "long"))
    loaded = world.store.carry_out(GROUP, Load(LAST, names))
    assert isinstance(loaded, Loaded)
    short, long = loaded.rows
    assert short is None and long is not None
    assert 0 < long.ttl_us <= 60_000_000 - TAKEOVER_S * 1e6


def test_what_was_cleared_is_not_saved_again_by_the_next_home() -> None:
    """The value came to its end before the clearing, which so left no trace of it in the store."""
    world = World(("a",), external=True)
    world.set(b"v", 0, key="other")
    world.run()
    world.tick(CHECKPOINT_S)  # the log is told what is saved, and then not for a while
    world.run()
    world.ask(Set(CACHE, "k", b"short", ttl_us=100_000), 1)
    world.run()
    world.tick(0.2)
    world.clear(2)
    world.run()
    assert (99, 2) in world.results
    world.elect()
    world.depose(1)
    world.learn("a")
    world.tick(TAKEOVER_S)
    world.run()
    world.read("a")
    world.run()
    assert world.reads == [("a", 0, "E")]


def stored(world: World, *keys: str) -> list[bytes | None]:
    """What the store has."""
    assert world.store is not None
    loaded = world.store.carry_out(GROUP, Load(LAST, tuple((CACHE, key) for key in keys)))
    assert isinstance(loaded, Loaded)
    return [None if row is None else row.value for row in loaded.rows]


def replaced(world: World) -> None:
    """Another home follows."""
    term = world.term
    world.elect()
    world.depose(term)
    world.tick(TAKEOVER_S)


def test_a_clearing_that_was_committed_comes_before_what_the_next_home_does() -> None:
    world = World((), external=True)
    world.ask(Increment(CACHE, "k", 5), 1)
    world.run()
    for _ in range(2):
        world.tick(CHECKPOINT_S)
        world.run()
    world.clear(2)
    world.deliver()
    world.commit()
    replaced(world)
    world.ask(Increment(CACHE, "k", 1), 1, client=77)
    world.run()
    assert world.results[77, 1].value == 1
    world.retry(2)
    world.run()
    assert (99, 2) in world.results
    assert stored(world, "k") == [b"1"]


@pytest.mark.parametrize("value", [b"text", None])
def test_what_the_log_was_not_asked_says_nothing_of_another_copy(
    value: bytes | None, monkeypatch: pytest.MonkeyPatch
) -> None:
    """The first copy was done; the home after it cannot read the value, or make anything of it."""
    world = World((), external=True)
    told: list[Result] = []
    monkeypatch.setattr(world, "answered", lambda client, sequence, result: told.append(result))
    world.ask(Increment(CACHE, "k", 1), 1)
    world.deliver()
    world.carry_out()
    world.commit()
    replaced(world)
    world.run()
    if value is not None:
        world.set(value, 1, client=77)
        world.run()
    told.clear()
    world.retry(1)
    world.deliver()
    world.carry_out(unsure=value is None)
    world.run()
    assert told and all(type(one) is Failure and NOT_REMEMBERED in one.detail for one in told)


def test_what_ended_does_not_come_back_by_an_operation_that_was_refused() -> None:
    world = World((), external=True)
    world.set(b"v", 0, key="other")
    world.run()
    world.tick(CHECKPOINT_S)  # the log is told what is saved, and then not for a while
    world.run()
    world.ask(Set(CACHE, "k", b"old", ttl_us=100_000), 1)
    world.run()
    world.tick(0.2)
    world.ask(Delete(CACHE, "k"), 2)
    world.run()
    assert not world.results[99, 2].done
    assert stored(world, "k") == [None]


def test_a_clearing_counts_what_went_in_all_its_steps(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("coterie.nodes.stores.memory.WIPED_MAX", 3)
    world = World((), external=True)
    for number in range(10):
        world.set(b"v", number, key=f"k{number}")
    world.run()
    world.clear(100)
    world.run()
    assert world.results[99, 100].count == 10
    assert stored(world, "k0", "k9") == [None, None]


def fallen(world: World, rows: dict[Any, Any]) -> None:
    """The server comes back with what it had on disk a moment ago."""
    assert world.store is not None
    world.store._rows[GROUP] = rows
    world.store.run = "another process"
    for _ in range(20):
        world.tick(0.2)
        world.run()


def rows_of(world: World) -> dict[Any, Any]:
    assert world.store is not None
    return dict(world.store._rows[GROUP])


def test_a_clearing_begins_anew_with_a_store_that_lost_its_last_moment(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    monkeypatch.setattr("coterie.nodes.stores.memory.WIPED_MAX", 3)
    world = World((), external=True)
    for number in range(10):
        world.set(b"v", number, key=f"k{number}")
    world.run()
    for _ in range(2):
        world.tick(CHECKPOINT_S)
        world.run()
    before = rows_of(world)
    world.clear(100)
    world.deliver()
    world.commit()
    world.carry_out()  # a step of it
    fallen(world, before)
    assert (99, 100) in world.results
    assert stored(world, "k0", "k9") == [None, None]


def test_a_counter_with_an_end_outlives_a_store_that_lost_its_last_moment() -> None:
    world = World((), external=True)
    world.set(b"x", 0, key="other")
    world.run()
    before = rows_of(world)
    world.ask(Set(CACHE, "k", b"5", ttl_us=60_000_000), 1)
    world.run()
    world.ask(Increment(CACHE, "k", 1), 2)
    world.deliver()
    world.carry_out()
    world.commit()
    fallen(world, before)
    assert world.results[99, 2].value == 6
    assert stored(world, "k") == [b"6"]
    world.tick(61.0)
    assert stored(world, "k") == [None]


def test_what_cannot_be_saved_is_bounded(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("coterie.protocols.mesi.home.external.UNSAVED_BYTES_MAX", 10_000)
    world = World((), external=True)
    told: list[Result] = []
    monkeypatch.setattr(world, "answered", lambda client, sequence, result: told.append(result))
    for number in range(100):
        world.set(bytes(1_000), number, key=f"k{number}")
        world.deliver()
        world.commit()
        while world.ports[1].tasks:
            world.carry_out(unsure=True)
    assert world.log.machine.unsaved_bytes < 12_000
    assert told and all(type(one) is Failure and one.code is Code.BUSY for one in told)


def test_who_waits_for_a_store_that_is_down_is_told_and_not_kept(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    world = World(("7",), external=True)
    world.elect()
    home, port = world.home, world.ports[world.term]
    told: list[Result] = []
    monkeypatch.setattr(port, "reply", lambda request, results: told.extend(results))
    for number in range(300):
        wants = Wants(number + 1, 100, False, ((CACHE, "k", LINEAR),))
        request = Request("mesi", 7, 0, GROUP, 0, 0, [number], [Read(CACHE, "k")], "route")
        home.want("7", "7", wants, (request, 0))
        world.now += 0.02
        home.flush()
        while port.tasks:
            port.tasks.pop(0)[1].done(UNSURE)
        world.settle(home)
    assert sum(len(asked.requests) for asked in home._wants.values()) < 100
    assert told and all(type(one) is Failure and one.code is Code.NO_STORE for one in told)
