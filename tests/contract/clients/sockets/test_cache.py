"""Caches by both clients against real nodes: the mapping, its methods, and what is near."""

from __future__ import annotations

import asyncio
import json
import threading
from collections.abc import Callable
from typing import Any

import cachetools
import pytest

import coterie

from support.processes import DEADLINE_S, side_by_side, until

# --- the mapping ------------------------------------------------------------------------------


@pytest.mark.parametrize("near", [0, 10])
def test_it_is_a_mapping(client: coterie.Client, name: str, near: int) -> None:
    cache = client.cache(name, near=near)
    assert not list(cache) and len(cache) == 0 and bool(cache)
    cache["a"] = b"1"
    cache["empty"] = b""
    assert cache["a"] == b"1" and cache["empty"] == b"" and "empty" in cache
    assert cache.get("absent") is None and cache.get("absent", 7) == 7 and "absent" not in cache
    for use in (
        lambda: cache["absent"],
        lambda: cache.pop("absent"),
        lambda: cache.__delitem__("x"),
    ):
        with pytest.raises(KeyError):
            use()
    cache.update({"b": b"2"}, c=b"3")
    cache.update([("d", b"4")])
    assert dict(cache) == dict(cache.items()) and len(cache) == 5
    assert sorted(cache.values()) == [b"", b"1", b"2", b"3", b"4"]
    assert b"3" in cache.values() and ("c", b"3") in cache.items() and "c" in cache
    assert cache.setdefault("a", b"9") == b"1" and cache.setdefault("e", b"5") == b"5"
    assert cache.pop("e") == b"5" and cache.pop("e", None) is None
    del cache["empty"]
    taken = dict([cache.popitem() for _ in range(4)])
    assert taken == {"a": b"1", "b": b"2", "c": b"3", "d": b"4"}
    with pytest.raises(KeyError, match="is empty"):
        cache.popitem()
    assert cache != client.cache(name) and cache == cache and len({cache, client.cache(name)}) == 2
    assert 1 not in cache


def test_the_async_cache_has_the_mappings_methods(cluster: coterie.LocalCluster, name: str) -> None:
    async def use() -> None:
        async with cluster.async_client() as client:
            cache = client.cache(name, codec="json")
            await cache.update({"a": 1}, b=2)
            assert await cache.setdefault("a", 9) == 1 and await cache.setdefault("c", 3) == 3
            assert {key: value async for key, value in cache.items()} == {"a": 1, "b": 2, "c": 3}
            assert sorted([value async for value in cache.values()]) == [1, 2, 3]
            assert await cache.pop("c") == 3 and await cache.pop("c", None) is None
            assert dict([await cache.popitem(), await cache.popitem()]) == {"a": 1, "b": 2}
            for absent in (cache.pop("c"), cache.popitem()):
                with pytest.raises(KeyError):
                    await absent

    asyncio.run(use())


@pytest.mark.parametrize("near", [0, 10])
def test_versioned_and_batch_methods_work_with_and_without_a_near_cache(
    client: coterie.Client, name: str, near: int
) -> None:
    cache = client.cache(name, near=near)
    version = cache.set("k", b"1")
    assert cache.get_with_meta("k")[:2] == (b"1", version)
    with pytest.raises(KeyError):
        cache.get_with_meta("absent")
    assert not cache.add("k", b"x") and cache.add("new", b"x")
    assert cache.cas("k", b"2", version + 1000) is None and cache["k"] == b"1"
    newer = cache.cas("k", b"2", version)
    assert newer is not None and newer > version and cache["k"] == b"2"
    assert cache.cas("first", b"1", 0) and cache.cas("first", b"2", 0) is None
    assert (cache.incr("n"), cache.incr("n", 10), cache.incr("n", by=-1)) == (1, 11, 10)
    assert cache["n"] == b"10"
    with pytest.raises(coterie.CoterieError, match="number"):
        cache.incr("new")
    before = cache.get_with_meta("new").version  # partitions count versions each for itself
    assert cache.delete("new") and not cache.delete("new")
    again = cache.set("new", b"y")
    assert again > before + 1, "a deletion is a version, too"
    keys = [f"many/{number}" for number in range(50)]
    cache.set_many({key: key.encode() for key in keys})
    found = cache.get_many([*keys, "absent", keys[0]])
    assert found == {key: key.encode() for key in keys} and list(found) == keys
    assert cache.delete_many([*keys[:10], "absent", keys[0]]) == 10
    assert cache.size() == len(cache) == 44
    assert cache.clear() == 44 and cache.size() == 0 and cache.get(keys[20]) is None


def test_an_iterable_argument_may_itself_call_the_client(client: coterie.Client, name: str) -> None:
    cache, other = client.cache(name), client.cache(f"{name}/other")
    cache.update({f"k{number}": b"%d" % number for number in range(20)})
    other.update(cache)
    assert other.delete_many(key for key in other if key.endswith("1")) == 2
    other.set_many(cache)
    assert other.get_many(keys=cache) == cache.get_many(cache.keys()) == dict(cache.items())
    assert cache.delete_many(cache.keys()) == 20
    with client.transaction() as transaction:
        assert len(transaction.lock_all(f"{name}/{key}" for key in other)) == 20


def test_both_clients_have_the_same_cache(cluster: coterie.LocalCluster, name: str) -> None:
    async def test() -> None:
        async with cluster.async_client() as c:
            cache, near = c.cache(name, codec="json"), c.cache(name, near=10, codec="json")
            assert await cache.set("k", [1]) and await near.get("k") == [1]
            await cache.set_many({"a": {"x": None}, "b": 2})
            assert await near.get_many(["a", "b", "c"]) == {"a": {"x": None}, "b": 2}
            assert sorted([key async for key in near]) == ["a", "b", "k"]
            assert await cache.size() == 3 and (await near.get_with_meta("b")).state in ("E", "S")
            assert await cache.cas("b", 3, (await near.get_with_meta("b")).version)
            assert await near.get("b") == 3 and await near.incr("n") == 1
            assert await cache.add("n", 0) is False and await cache.touch("n", 60)
            assert await cache.delete("n") and await cache.delete_many(["a", "x"]) == 1
            assert await near.get("a") is None and await cache.clear() == 2
            assert not hasattr(cache, "__getitem__") and not hasattr(cache, "__len__")

    asyncio.run(test())


def test_iteration_goes_on_whatever_changes(client: coterie.Client, name: str) -> None:
    cache = client.cache(name)
    cache.set_many({f"k{number}": b"v" for number in range(200)})
    items = iter(cache.items())
    first = next(items)
    keys = iter(cache)
    assert next(keys) == first[0]
    cache.clear()
    cache["later"] = b"v"
    assert set(keys) | {first[0]} <= {f"k{number}" for number in range(200)} | {"later"}
    assert all(value == b"v" for _, value in items)


@pytest.mark.slow
def test_a_value_lives_as_long_as_it_may(client: coterie.Client, name: str) -> None:
    cache, near = client.cache(name), client.cache(name, near=10)
    cache.set("long", b"v", ttl=60)
    assert near["long"] == b"v"
    cache.set("kept", b"v", ttl=3)
    assert cache.touch("kept", None) and not cache.touch("absent", 5)
    cache.set("short", b"v", ttl=3)
    assert near.get_many(["short", "long", "kept"]).keys() == {"short", "long", "kept"}
    until(lambda: cache.get("short") is None, "an end of what lives 3 s")
    assert near.get("short") is None and near["long"] == b"v" and near["kept"] == b"v"
    assert cache.add("short", b"anew", ttl=60) and near["short"] == b"anew"
    for wrong in (0, -1, float("nan"), 1e12):
        with pytest.raises(ValueError, match="ttl"):
            cache.set("k", b"v", ttl=wrong)


def test_a_writer_holds_what_it_wrote(client: coterie.Client, name: str) -> None:
    near = client.cache(name, near=100)
    for number in range(20):
        near["k"] = b"%d" % number
        assert near.get_with_meta("k").value == b"%d" % number
    assert near.get_with_meta("k").state == "E"
    near.set("k", b"x", ttl=100)
    assert near.pop("k") == b"x" and near.get("k") is None


def test_bounded_reads_are_near_as_well(
    client: coterie.Client, other: coterie.Client, name: str
) -> None:
    near = other.cache(name, near=10, consistency="bounded")
    far = other.cache(name, consistency="bounded")
    client.cache(name)["k"] = b"1"
    assert near["k"] == b"1" and far["k"] == b"1"
    client.cache(name)["k"] = b"2"
    until(lambda: near["k"] == far["k"] == b"2", "an end of 250 ms")


def test_mutating_a_result_does_not_change_the_cached_value(
    client: coterie.Client, name: str
) -> None:
    near = client.cache(name, near=10, codec="json")
    near["k"] = {"list": [1]}
    near["k"]["list"].append(2)
    assert near["k"] == {"list": [1]} and near["k"] is not near["k"]


def test_threads_read_and_write_side_by_side(
    client: coterie.Client, other: coterie.Client, name: str
) -> None:
    near, far = client.cache(name, near=5), other.cache(name)
    keys = [f"k{number}" for number in range(10)]
    far.set_many(dict.fromkeys(keys, b"0"))
    last = dict.fromkeys(keys, 0)

    def read() -> None:
        seen = dict.fromkeys(keys, 0)
        for number in range(1_000):
            key = keys[number % len(keys)]
            value = int(near[key])
            assert value >= seen[key], "never backwards"
            seen[key] = value

    def write() -> None:
        for number in range(1, 41):
            for key in keys[:3]:
                far[key] = b"%d" % number
                last[key] = number
                assert int(near[key]) >= number, "never what a finished write replaced"

    errors: list[BaseException] = []

    def guarded(function: Callable[[], None]) -> Callable[[], None]:
        def run() -> None:
            try:
                function()
            except BaseException as error:
                errors.append(error)

        return run

    side_by_side(*(guarded(read) for _ in range(6)), guarded(write))
    assert errors == []


def test_a_cancelled_reader_harms_no_other(cluster: coterie.LocalCluster, name: str) -> None:
    async def test() -> None:
        async with cluster.async_client() as c:
            near, far = c.cache(name, near=10), c.cache(name)
            await far.set("k", b"v")
            for cache in (near, far):
                readers = [asyncio.create_task(cache.get("k")) for _ in range(10)]
                await asyncio.sleep(0)
                for reader in readers[::2]:
                    reader.cancel()
                results = await asyncio.gather(*readers, return_exceptions=True)
                assert results[1::2] == [b"v"] * 5
                assert all(isinstance(r, asyncio.CancelledError) for r in results[::2])

    asyncio.run(test())


# --- arguments, ends --------------------------------------------------------------------------


def test_wrong_arguments_are_refused(client: coterie.Client, name: str) -> None:
    cache = client.cache(name, near=10)
    for bad in ("", ".", "..", "x" * 256, "a\nb", "\udc80"):
        with pytest.raises(coterie.BadName):
            client.cache(bad)
        for use in (cache.get, cache.delete, cache.incr, cache.get_with_meta):
            with pytest.raises(coterie.BadName):
                use(bad)
    with pytest.raises(TypeError):
        cache[1] = b"x"  # type: ignore[index]
    with pytest.raises(TypeError, match="a value must be bytes"):
        cache["k"] = "text"
    with pytest.raises(coterie.TooLarge):
        cache["k"] = b"x" * (1024 * 1024 + 1)
    with pytest.raises(coterie.TooLarge):
        cache.set_many({"fine": b"1", "large": b"x" * (1024 * 1024 + 1)})
    assert "fine" not in cache, "nothing was sent"
    for near in (-1, 1.5, True):
        with pytest.raises(ValueError, match="near"):
            client.cache(name, near=near)  # type: ignore[arg-type]
    with pytest.raises(ValueError, match="consistency"):
        client.cache(name, consistency="eventual")  # type: ignore[arg-type]


def test_the_largest_value_and_the_longest_names_are_accepted(
    client: coterie.Client, name: str
) -> None:
    large = bytes(range(256)) * 4096
    cache, near = client.cache("n" * 255), client.cache("n" * 255, near=5)
    cache["k" * 255] = large
    assert near["k" * 255] == large == cache["k" * 255]
    cache.set_many({f"{number}": large for number in range(12)})
    found = cache.get_many([f"{number}" for number in range(12)])
    assert len(found) == 12 and set(found.values()) == {large}
    cache.clear()


def test_a_closed_client_has_no_lines(cluster: coterie.LocalCluster, name: str) -> None:
    client = cluster.client()
    near, far = client.cache(name, near=10), client.cache(name)
    near["k"] = b"v"
    assert near["k"] == b"v"
    client.close()
    for cache in (near, far):
        for use in (cache.get, cache.delete, cache.__getitem__):
            with pytest.raises(coterie.CoterieError, match="closed"):
                use("k")


# --- memoize ----------------------------------------------------------------------------------


def arguments(*args: Any) -> Any:
    """The `key` of functions that capture a test's lists and events."""
    return args


def test_a_memoized_function_is_computed_once(
    client: coterie.Client, other: coterie.Client, name: str
) -> None:
    calls: list[Any] = []

    def square(x: int, offset: Any = None) -> Any:
        calls.append(x)
        return None if x == 0 else [x * x, b"raw"]

    caches = [client.cache(name, near=10), other.cache(name, near=10), other.cache(name)]
    squares = [cache.memoize(key=lambda x, offset=None: (x, offset))(square) for cache in caches]
    results: list[Any] = []
    side_by_side(*(lambda f=f: results.append(f(3)) for f in squares * 4))  # type: ignore[misc]
    assert results == [[9, b"raw"]] * 12 and calls == [3]
    assert squares[0].__name__ == "square"
    assert squares[0](0) is None and squares[1](0) is None and calls == [3, 0], "None is kept"
    assert squares[2](3, offset=1) == [9, b"raw"] and calls == [3, 0, 3]
    assert squares[0](3) is not squares[0](3), "decoded anew"


def test_exceptions_are_shared_but_not_cached(client: coterie.Client, name: str) -> None:
    calls: list[int] = []
    begun, proceed = threading.Event(), threading.Event()

    @client.cache(name, codec="json").memoize(ttl=60, key=arguments)
    def fails() -> int:
        calls.append(1)
        begun.set()
        proceed.wait(DEADLINE_S)
        if len(calls) == 1:
            raise LookupError("not there")
        return len(calls)

    outcomes: list[Any] = []

    def call() -> None:
        try:
            outcomes.append(fails())
        except LookupError as error:
            outcomes.append(str(error))

    threads = [threading.Thread(target=call, daemon=True) for _ in range(5)]
    threads[0].start()
    assert begun.wait(DEADLINE_S)
    for thread in threads[1:]:
        thread.start()
    proceed.set()
    for thread in threads:
        thread.join(DEADLINE_S)
    # Those who came in time shared the failure; who came after it computed anew.
    assert set(outcomes) <= {"not there", 2} and "not there" in outcomes
    assert fails() == 2 and len(calls) == 2


def test_memoized_coroutines_share_a_flight(cluster: coterie.LocalCluster, name: str) -> None:
    async def test() -> None:
        async with cluster.async_client() as c:
            calls: list[int] = []
            begun, gate = asyncio.Event(), asyncio.Event()

            @c.cache(name, codec="json").memoize(key=arguments)
            async def slow(x: int) -> int:
                calls.append(x)
                begun.set()
                await gate.wait()
                if x < 0:
                    raise LookupError(x)
                return x

            first, *others = [asyncio.create_task(slow(1)) for _ in range(5)]
            await asyncio.wait_for(begun.wait(), 30)
            first.cancel()  # who shares the flight does not go with it
            gate.set()
            assert await asyncio.gather(*others) == [1] * 4
            assert calls == [1, 1]
            failing = [asyncio.create_task(slow(-1)) for _ in range(3)]
            failures = await asyncio.gather(*failing, return_exceptions=True)
            assert {type(failure) for failure in failures} == {LookupError}
            assert await slow(1) == 1 and calls.count(1) == 2

    asyncio.run(test())


def test_a_caller_holding_a_lock_that_a_computation_needs_does_not_wait_for_it(
    client: coterie.Client, name: str
) -> None:
    """The cluster does not see who waits for a thread of this process; so it would be for ever."""
    begun, held = threading.Event(), threading.Event()

    @client.cache(name).memoize(key=arguments)
    def slow(x: int) -> int:
        begun.set()
        assert held.wait(DEADLINE_S)
        with client.rlock(name):
            return x

    def holding() -> None:
        assert begun.wait(DEADLINE_S)
        try:
            with client.rlock(name):
                held.set()
                results.append(slow(1))
        except (coterie.Deadlock, coterie.LockLost):
            results.append(1)  # as between two processes

    results: list[int] = []
    side_by_side(lambda: results.append(slow(1)), holding)
    assert results == [1, 1]


def test_the_first_call_returns_what_later_ones_will(client: coterie.Client, name: str) -> None:
    @client.cache(name, codec="json").memoize()
    def table() -> Any:
        return {1: (1, 2)}

    assert table() == table() == {1: (1, 2)}


def test_a_bounded_cache_computes_once(cluster: coterie.LocalCluster, name: str) -> None:
    calls: list[int] = []

    def square(x: int) -> int:
        calls.append(x)
        return x * x

    with cluster.client() as one, cluster.client() as two:
        caches = [c.cache(name, consistency="bounded", near=10) for c in (one, two)]
        squares = [cache.memoize(key=arguments)(square) for cache in caches]
        side_by_side(*(lambda f=f: f(3) for f in squares * 6))  # type: ignore[misc]
    assert calls == [3]


def test_a_memoized_result_is_returned_though_its_lock_was_lost(
    client: coterie.Client, name: str
) -> None:
    @client.cache(name).memoize()
    def slow() -> int:
        locks = client.locks("coterie.memoize/")
        [lock] = [one for one in locks if client.session_id in (h.session for h in one.holders)]
        client.force_release(lock.name)
        return 1

    with pytest.warns(RuntimeWarning, match="its lock was lost"):
        assert slow() == 1


def test_values_that_do_not_fit_the_codec_raise_type_error(
    client: coterie.Client, name: str
) -> None:
    plain, packed = client.cache(name), client.cache(f"{name}/m", codec="msgpack")
    plain["k"] = b"v"
    assert plain.setdefault("k") == b"v"
    with pytest.raises(TypeError, match="a value must be bytes"):
        plain.setdefault("absent")
    with pytest.raises(TypeError, match="incr"):
        packed.incr("n")


def test_cachetools_takes_it_for_a_cache(client: coterie.Client, name: str) -> None:
    calls: list[int] = []

    @cachetools.cached(client.cache(name, codec="json"), key=coterie.key)
    def double(x: int) -> int:
        calls.append(x)
        return 2 * x

    assert (double(2), double(2), double(3)) == (4, 4, 6) and calls == [2, 3]
    assert json.loads(client.cache(name).get(coterie.key(2))) == 4


def test_cas_sets_an_expiry_or_keeps_it(client):
    cache = client.cache("cas-with-ttl")
    version = cache.cas("key", b"1", 0, ttl="10m")
    assert 590 < cache.ttl("key") <= 600
    assert cache.cas("key", b"2", version + 1, ttl=5) is None
    with pytest.raises(ValueError, match="ttl"):
        cache.cas("key", b"2", version, ttl=0)
    assert cache.ttl("key") > 590
    assert cache.cas("key", b"2", version)
    assert cache.ttl("key") > 590


@pytest.mark.slow
@pytest.mark.parametrize("durable", [True, False])
@pytest.mark.parametrize("near", [0, 10])
def test_cas_keeps_the_expiry(client, name, durable, near):
    cache = client.cache(name, durable=durable, near=near)
    assert cache.cas("lasting", b"2", cache.set("lasting", b"1")) and cache.ttl("lasting") is None
    assert cache.cas("longer", b"2", cache.set("longer", b"1", ttl=60), ttl=600)
    assert cache.ttl("longer") > 60
    assert cache.cas("session", b"2", cache.set("session", b"1", ttl=3))
    until(lambda: cache.get("session") is None, "the expiry")
