"""A cache is restored a chunk at a time, and each chunk leaves a whole state."""

import random

import pytest

from coterie.protocols.mesi.messages import Configure, Set
from coterie.protocols.mesi.state import deadlines
from coterie.protocols.mesi.state.machine import CacheMachine
from coterie.protocols.plugin import Moment


def test_every_chunk_leaves_a_whole_state(monkeypatch):
    monkeypatch.setattr("coterie.protocols.mesi.state.machine.CHUNK_ROWS", 50)
    monkeypatch.setattr(deadlines, "CHUNK", 4)
    source, machine = random.Random(1), CacheMachine()
    machine.apply(Moment(1), Configure("evicting", True, 1 << 20, 1))
    for number in range(2, 600):
        cache = source.choice(["plain", "evicting", "third"])
        key = f"é{source.randrange(300)}"
        ttl_us = source.choice([0, 5, source.randrange(1, 1_000)])
        machine.apply(Moment(number), Set(cache, key, bytes(number % 9), ttl_us))
    copy = CacheMachine()
    for chunk in machine.snapshot():
        copy.restore(chunk)
        copy.check()
    assert list(copy.snapshot()) == list(machine.snapshot())
    assert (copy.memory, copy.bytes) == (machine.memory, machine.bytes)
    assert copy.due(1_000, 1_000) == machine.due(1_000, 1_000)


def test_a_key_that_comes_twice_is_damage():
    machine = CacheMachine()
    machine.apply(Moment(1), Set("c", "k", b""))
    [chunk] = machine.snapshot()
    with pytest.raises(AssertionError):
        machine.restore(chunk)


@pytest.mark.parametrize("times", [3, 1_000])
def test_deadlines_that_are_added_together_are_a_sorted_list(times, monkeypatch):
    monkeypatch.setattr(deadlines, "CHUNK", 4)
    source, index, model = random.Random(times), deadlines.Deadlines(), []
    for step in range(60):
        count = source.choice([0, 1, 5, 40])
        pairs = [(1 + source.randrange(times), f"{source.random()}") for _ in range(count)]
        index.add_all(pairs)
        model = sorted(model + pairs)
        assert list(index) == model and index.count == len(model)
        assert index.first_us == (model[0][0] if model else 0)
        assert all(len(names) < 8 for _, names in index.chunks)
        for pair in source.sample(model, len(model) if step == 30 else len(model) // 4):
            index.remove(*pair)
            model.remove(pair)
