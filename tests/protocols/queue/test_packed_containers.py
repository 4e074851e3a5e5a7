"""The packed containers against lists and dicts. Each grows, and then shrinks to nothing."""

import random
from bisect import insort
from collections import OrderedDict

import msgspec
import pytest

from coterie.protocols.queue.state.packed import names, pages, pairs
from coterie.protocols.queue.state.usage import Totals, Usage

PACKING = pages.Packing(msgspec.msgpack.decode, lambda value: 500 * (value[0] != "!"), 8)
"""A text that starts with "!" must stay an object."""


def steps(source, model):
    """Yield whether to add an item."""
    for _ in range(300):
        yield not model or source.random() < 0.75
    while model:
        yield source.random() < 0.2


def assert_charged(container, usage):
    container.recount(expected := Usage(Totals()))
    assert (usage.fixed, usage.totals.packed) == (expected.fixed, expected.totals.packed)


@pytest.mark.parametrize("seed", range(3))
def test_pairs_are_a_sorted_list(seed, monkeypatch):
    monkeypatch.setattr(pairs, "CHUNK", 4)
    source, model, packed = random.Random(seed), [], pairs.SortedPairs("BQ")
    for adds in steps(source, model):
        pair = source.randrange(3 + 30 * seed), source.choice([0, 1, 2, 2**64 - 1])
        assert list(packed.starting_at(*pair)) == [one for one in model if one >= pair]
        assert packed.find(pair[0]) == dict(reversed(model)).get(pair[0])
        if adds:
            insort(model, pair)
            packed.add(*pair)
        else:
            packed.remove(*model.pop(source.randrange(len(model))))
        assert (list(packed), len(packed)) == (model, len(model))


def test_new_pairs_are_added_all_or_none(monkeypatch):
    monkeypatch.setattr(pairs, "CHUNK", 4)
    source, model, packed = random.Random(1), {}, pairs.SortedPairs("QQ")
    for minor in range(200):
        majors = [source.randrange(300) for _ in range(3)]
        are_new = len({*majors} - model.keys()) == 3
        assert packed.add_new(majors, [minor] * 3) == are_new
        model |= dict.fromkeys(majors if are_new else (), minor)
        assert (list(packed), len(packed)) == (sorted(model.items()), len(model))


@pytest.mark.parametrize("seed", range(3))
def test_names_are_a_sorted_dict(seed, monkeypatch):
    monkeypatch.setattr(names, "CHUNK", 4)
    source, model, usage = random.Random(seed), {}, Usage(Totals())
    packed = names.PackedNames(usage)
    for adds in steps(source, model):
        name = "".join(source.choices("a\0é\uffff\N{SNAKE}", k=source.randrange(5)))
        assert packed.get(name) == model.get(name)
        if adds:
            model[name] = [source.getrandbits(64)] * source.randrange(3)
            packed.add(name, model[name])
        else:
            name = source.choice([name, *model])
            assert packed.pop(name) == model.pop(name, None)
        assert list(packed) == sorted(model)
        assert_charged(packed, usage)
    assert usage.fixed == 0


@pytest.mark.slow
@pytest.mark.parametrize("seed", range(3))
def test_pages_are_a_dict(seed, monkeypatch):
    monkeypatch.setattr(pages, "PAGE_BYTES", 200)
    source, model, usage = random.Random(seed), {}, Usage(Totals())
    packed = pages.PagedMap(PACKING, usage)
    for adds in steps(source, model):
        captured, before = packed.capture(), list(model.items())
        key = source.randrange(200) if adds else source.choice(list(model))
        assert (packed.get(key), key in packed) == (model.get(key), key in model)
        if not adds:
            packed.remove(key, model.pop(key))
        elif key not in model:
            model[key] = source.choice(["!", "a", "b" * 70]) + str(source.random())
            packed.add(key, model[key])
        elif model[key][0] == "!":
            packed[key] = model[key] = model[key][1:]
        else:
            packed.pack()
        assert list(captured) == before
        skip = source.randint(0, len(model))
        assert list(packed.latest_first(skip)) == list(reversed(model.values()))[skip:]
        assert_charged(packed, usage)
    assert usage.fixed == 0


def test_a_few_survivors_do_not_keep_their_pages():
    usage = Usage(Totals())
    packed = pages.PagedMap(PACKING, usage)
    for key in range(800):
        packed.add(key, "a")
    full = usage.totals.packed
    for key in random.Random(1).sample(range(800), 720):
        packed.remove(key, "a")
    assert usage.totals.packed < full / 5


def test_values_that_were_passed_over_are_packed_later():
    usage = Usage(Totals())
    packed = pages.PagedMap(PACKING, usage)
    for key in range(160):
        packed.add(key, "!a"[key % 2])
    for key in range(0, 160, 2):
        packed[key] = "a"
    packed.pack(80)
    assert usage.fixed == usage.totals.packed - 160 * 500


@pytest.mark.parametrize("majors", [3, 1_000])
def test_pairs_that_are_added_together_are_a_sorted_list(majors, monkeypatch):
    monkeypatch.setattr(pairs, "CHUNK", 4)
    source, model, packed = random.Random(majors), [], pairs.SortedPairs("QB")
    for step in range(60):
        count = source.choice([0, 1, 5, 40])
        added = [(source.randrange(majors), source.randrange(9)) for _ in range(count)]
        packed.add_all(added)
        model = sorted(model + added)
        assert list(packed) == model and packed.count == len(model)
        assert all(len(chunk) <= 8 for chunk, _ in packed._chunks)
        for pair in source.sample(model, len(model) if step == 30 else len(model) // 4):
            packed.remove(*pair)
            model.remove(pair)


@pytest.mark.parametrize("length", [5, pages.PAGE_BYTES // 3])
def test_an_extended_map_is_a_dict_with_small_pages(length):
    usage = Usage(Totals())
    source, model, packed = random.Random(1), {0: "!object"}, pages.PagedMap(PACKING, usage)
    packed.add(0, "!object")
    keys = source.sample(range(1, 1_000), 200)
    while keys:
        count = source.choice([0, 3, 8, 30])
        added = {key: f"{key}".ljust(length) for key in keys[:count]}
        del keys[:count]
        if source.random() < 0.5:
            packed.pack()  # The next entry begins a page.
        packed.extend(list(added), list(added.values()))
        model |= added
        assert list(packed.capture()) == list(model.items())
        assert all(packed[key] == value for key, value in added.items())
        assert_charged(packed, usage)
    assert max(page.size for page in packed._pages) < pages.PAGE_BYTES + 2 * length


def test_names_that_are_added_together_keep_those_that_exist():
    usage = Usage(Totals())
    source, model, packed = random.Random(1), {"é7": [1]}, names.PackedNames(usage)
    packed.add("é7", [1])
    for count in (0, 1, 5, 200, 33, 200):
        added = [f"é{number}" for number in source.sample(range(400), count)]
        assert sorted(packed.add_absent(added)) == sorted(model.keys() & added)
        model = {name: [] for name in added} | model
        assert list(packed) == sorted(model)
        assert all(packed.get(name) == value for name, value in model.items())
        assert max(len(msgspec.msgpack.decode(one)) for one in packed._chunks) <= 2 * names.CHUNK
        assert_charged(packed, usage)


@pytest.mark.parametrize("length", [5, pages.PAGE_BYTES // 3])
@pytest.mark.parametrize("passed_over", [(), (3,), (50, 99)])
def test_objects_that_were_added_together_are_packed_once_replaced(length, passed_over):
    usage = Usage(Totals())
    packed = pages.PagedMap(PACKING, usage)
    model = dict.fromkeys(range(100), "!")
    packed.extend(list(model), list(model.values()))
    for key in model:
        if key not in passed_over:
            packed[key] = model[key] = f"{key}".ljust(length)
    for _ in range(2):  # Large values take more pages than one call makes.
        packed.pack(100)
        assert list(packed.capture()) == list(model.items())
        assert_charged(packed, usage)
    assert usage.fixed == usage.totals.packed - 500 * (100 - len(passed_over))


def test_a_dict_reads_the_recent_entries():
    assert pages._VIEWS is dict


def test_an_ordered_dict_with_its_own_order_is_read_by_its_own_methods(monkeypatch):
    class Reversed(OrderedDict):
        def items(self):
            return reversed(super().items())

    with monkeypatch.context() as patch:
        patch.setattr(pages, "OrderedDict", Reversed)
        assert pages._fastest_views() is Reversed
    monkeypatch.setattr(pages, "_VIEWS", OrderedDict)
    test_pages_are_a_dict(0, monkeypatch)
