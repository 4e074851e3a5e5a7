"""Caches by both clients against real nodes: the mapping, its methods, and what is near."""

from __future__ import annotations

import asyncio
from functools import partial

import pytest

import coterie
from coterie.clients.cache import cache as cache_api
from coterie.clients.core.cache import plugin as core_cache
from coterie.clients.core.cache.plugin import CacheClientPlugin
from coterie.clients.core.core import Call
from coterie.protocols.mesi.messages import Delete, Inspect, Inspected, Written

from support.processes import until

# --- near -------------------------------------------------------------------------------------


def test_a_near_hit_sends_nothing_and_a_remote_write_invalidates_it(
    client: coterie.Client, other: coterie.Client, name: str
) -> None:
    cache, near = client.cache(name), other.cache(name, near=100)
    cacher = lambda: other._driver.plugin(CacheClientPlugin).cacher  # noqa: E731
    cache["k"] = b"0"
    for number in range(1, 50):
        assert near["k"] == b"%d" % (number - 1)
        assert near.get_with_meta("k").state in ("E", "S")
        cache["k"] = b"%d" % number
    before = dict(cacher().counts)
    assert near["k"] == b"49"
    for _ in range(1000):
        assert near["k"] == b"49"
    assert cacher().counts["cold"] == before["cold"]
    assert sum(cacher().counts[cause] for cause in ("coherence", "lease")) <= 60
    assert cacher().counts["stale"] == 0


def test_absence_is_kept_near_and_ends_with_a_write(
    client: coterie.Client, other: coterie.Client, name: str
) -> None:
    cache, near = client.cache(name), other.cache(name, near=100)

    def absence_is_near() -> bool:  # A stall may outlast the lease.
        assert near.get("k") is None and near.get("k", 5) == 5
        return near._hit is not None and near._hit((name, "k")) is not None

    until(absence_is_near, "a line that says absent")
    cache["k"] = b"v"
    assert near["k"] == b"v"
    del cache["k"]
    assert "k" not in near


def test_one_near_cache_per_name_of_the_largest_size(client: coterie.Client, name: str) -> None:
    small, large = client.cache(name, near=2), client.cache(name, near=30)
    small.set_many({f"k{number}": b"v" for number in range(40)})
    for cache in (small, large, small):
        cache.get_many([f"k{number}" for number in range(40)])
    lru = client._driver.plugin(CacheClientPlugin).open_lru(name, 1)
    assert lru.capacity == 30 and len(lru.lines) == 30


def test_a_cache_that_had_to_make_room_is_near_again_when_it_is_used(
    client: coterie.Client, name: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(core_cache, "NEAR_CACHES_MAX", 2)
    caches = [client.cache(f"{name}/{number}", near=10) for number in range(3)]

    def is_hit(cache: coterie.Cache) -> bool:  # A stall may outlast the lease.
        hits = client.cache(name).stats()["near"]["hits"]
        assert cache["k"] == b"v"
        return bool(client.cache(name).stats()["near"]["hits"] == hits + 1)

    for cache in (*caches, caches[0]):
        cache["k"] = b"v"
        assert cache["k"] == b"v"
        until(partial(is_hit, cache), "a near hit")


def test_a_write_does_not_wait_for_a_cache_that_was_closed(
    cluster: coterie.LocalCluster, client: coterie.Client, name: str
) -> None:
    cache = client.cache(name)
    cache["k"] = b"1"
    with cluster.client() as gone:
        assert gone.cache(name, near=10)["k"] == b"1"
        me = str(gone._driver.core.client)
        assert me in holders(client, name, "k")
    assert me not in holders(client, name, "k"), "it has said that it goes"
    cache["k"] = b"2"
    assert cache["k"] == b"2"


def holders(client: coterie.Client, cache: str, key: str) -> tuple[str, ...]:
    """The cachers that hold a line, as its home knows them."""
    requested = Call("mesi", Inspect(cache, key), key=f"{cache}/{key}")
    inspected = asyncio.run(client._channel.request(requested))
    assert isinstance(inspected, Inspected) and inspected.term
    return inspected.holders


def test_a_large_batch_lets_the_loop_run(
    cluster: coterie.LocalCluster, name: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(cache_api, "KEYS_AT_ONCE", 4)
    monkeypatch.setattr(cache_api, "STEP_S", 0.0)  # as if each value were large
    values = {str(number): b"v" for number in range(10)}
    in_this_turn: list[bytes] = []

    class Codec:
        def dumps(self, value: bytes) -> bytes:
            in_this_turn.append(value)
            assert len(in_this_turn) == 1
            asyncio.get_running_loop().call_soon(in_this_turn.clear)
            return value

        loads = dumps

    async def main() -> None:
        async with cluster.async_client() as client:
            cache = client.cache(name, near=10, codec=Codec())
            await cache.set_many(values)
            for _ in range(2):
                await asyncio.sleep(0)
                assert list((await cache.get_many(values)).items()) == list(values.items())
            assert await cache.delete_many(values) == 10
            await cache.get("absent")
        assert cache._lru is not None and not cache._lru.lines, "closing frees the lines"

    asyncio.run(main())


def test_setdefault_leaves_no_value_in_a_stored_response(client, name, monkeypatch) -> None:
    cache, write, results = client.cache(name), cache_api.AsyncCache._write, []

    async def write_then_delete_once(self, *arguments):
        results.append(await write(self, *arguments))
        if len(results) == 2:
            await write(self, Delete(name, "k"), Written)
        return results[-1]

    cache["k"] = b"old"
    monkeypatch.setattr(cache_api.AsyncCache, "_write", write_then_delete_once)
    assert cache.setdefault("k", b"unused") == b"old"
    assert cache.setdefault("k", b"new") == b"new" == cache["k"]
    assert [type(result) for result in results] == [Written] * 3


def test_many_single_writes_are_sent_in_few_flushes(client, name, monkeypatch) -> None:
    monkeypatch.setattr(cache_api, "FEW_KEYS", 1_000)
    cache, driver, flushed = client.cache(name), client._driver, []
    cache["first"] = b""
    send = driver._send
    monkeypatch.setattr(driver, "_send", lambda: (flushed.append(driver._batched), send()))
    cache.set_many(dict.fromkeys(map(str, range(1_000)), b""))
    assert len([count for count in flushed if count]) <= 3 and sum(flushed) >= 1_000
