"""`ttl`, `replace`, `keys(prefix)` and `delete_prefix` in every cache mode and store."""

from __future__ import annotations

import asyncio
import contextlib
from collections.abc import KeysView

import pytest

import coterie

from support.clusters import new_cluster
from support.processes import until
from support.redis_server import NEEDED, redis_cluster, redis_server

MODES = {
    "durable": {},
    "volatile": {"durable": False},
    "near": {"near": 100},
    "write-back": {"near": 100, "write_back": True},
    "volatile write-back": {"near": 100, "write_back": True, "durable": False},
    "bounded": {"near": 100, "consistency": "bounded"},
}
IN_REDIS = (pytest.mark.slow, NEEDED)
STORES = (
    "embedded",
    pytest.param("redis", marks=IN_REDIS),
    pytest.param("redis cluster", marks=IN_REDIS),
)

every_mode = pytest.mark.parametrize("mode", MODES.values(), ids=MODES)


@pytest.fixture(scope="module", params=STORES)
def clients(request):
    with contextlib.ExitStack() as stack:
        if request.param == "embedded":
            cluster = request.getfixturevalue("cluster")
        else:
            single = request.param == "redis"
            servers = stack.enter_context(redis_server() if single else redis_cluster())
            url = (servers if single else servers[0]).url
            cluster = stack.enter_context(new_cluster(1, store=url))
        yield [stack.enter_context(cluster.client(timeout=30)) for _ in range(2)]


@every_mode
def test_ttl_follows_every_write_of_any_client(clients, name, mode):
    cache, other = (client.cache(name, **mode) for client in clients)
    for reader in (cache, other):
        with pytest.raises(KeyError):
            reader.ttl("k")
        cache.set("k", b"")
        assert reader.get("k") in (b"", None) and reader.ttl("k") is None
        cache.set("k", b"1")
        cache.set("k", b"2", ttl=1000)  # Local, with write-back.
        assert 900 < reader.ttl("k") <= 1000
        assert cache.touch("k", 500) and 400 < reader.ttl("k") <= 500
        assert cache.touch("k", None) and reader.ttl("k") is None
        cache.delete("k")


@every_mode
def test_replace_needs_the_key(clients, name, mode):
    cache, other = (client.cache(name, **mode) for client in clients)
    assert not cache.replace("k", b"1") and not list(cache)
    other.set("k", b"1")
    other.set("k", b"2")
    assert cache.replace("k", b"3", ttl=100) and cache["k"] == b"3" and 0 < other.ttl("k") <= 100
    assert other.replace("k", b"4") and cache.ttl("k") is None


@every_mode
def test_keys_are_listed_and_deleted_by_prefix(clients, name, mode):
    cache, near = clients[0].cache(name, **mode), clients[1].cache(name, near=100)
    matching, others = ["é:", "é:*", "é:1", "é:\U0010ffff"], ["é", "é9\U0010ffff", "é;", "z"]
    for value in (b"stored", b"dirty"):
        cache.set_many(dict.fromkeys(matching + others, value))
    assert sorted(cache.keys("é:")) == matching and list(cache.keys(prefix="é:*")) == ["é:*"]
    assert sorted(cache.keys("")) == sorted(matching + others) and not list(cache.keys("."))
    assert near["é:1"] == b"dirty"
    assert cache.delete_prefix("é:") == 4 and cache.delete_prefix("é:") == 0
    assert near.get("é:1") is None and sorted(near) == sorted(others)
    assert cache.delete_prefix("") == 4


@pytest.mark.parametrize("durable", [True, False])
def test_an_expired_key_is_absent(clients, name, durable):
    cache = clients[0].cache(name, durable=durable)
    cache.set("a:short", b"", ttl=0.05)
    cache.set("a:long", b"", ttl=1000)
    until(lambda: "a:short" not in cache, "its expiry")
    with pytest.raises(KeyError):
        cache.ttl("a:short")
    assert list(cache.keys("a:")) == ["a:long"] and cache.delete_prefix("a:") == 1


def test_a_prefix_spans_pages(clients, name):
    cache = clients[0].cache(name)
    matching = [f"b{number:04}" for number in range(1_200)]
    cache.set_many(dict.fromkeys(["a", *matching, "c"], b""))
    assert sorted(cache.keys("b")) == matching
    assert cache.delete_prefix("b") == 1_200 and sorted(cache) == ["a", "c"]


def test_keys_without_a_prefix_is_the_view_of_a_mapping(cluster, name):
    with cluster.client() as client:
        cache = client.cache(name)
        view = cache.keys()
        cache["a"] = b"1"
        assert isinstance(view, KeysView) and view == {"a"} and {**cache} == {"a": b"1"}


@pytest.mark.parametrize(
    ("text", "error"),
    [
        (b"a", TypeError),
        (7, TypeError),
        ("a\0", coterie.BadName),
        ("\ud800", coterie.BadName),
        ("é" * 128, coterie.BadName),
    ],
    ids=("bytes", "number", "control", "surrogate", "long"),
)
def test_bad_keys_and_prefixes_are_refused_at_once(cluster, name, text, error):
    with cluster.client() as client:
        cache = client.cache(name)
        for method in (cache.keys, cache.delete_prefix, cache.ttl):
            with pytest.raises(error):
                method(text)


def test_none_is_not_the_empty_prefix(cluster, name):
    with cluster.client() as client, pytest.raises(TypeError):
        client.cache(name).delete_prefix(None)


def test_the_async_cache_has_the_same_calls(cluster, name):
    async def test():
        async with cluster.async_client() as client:
            cache = client.cache(name, near=10)
            await cache.set_many({"a1": b"", "a2": b"", "b": b""})
            assert await cache.replace("b", b"1", ttl=100) and not await cache.replace("c", b"")
            ttls = await asyncio.gather(*map(cache.ttl, ("a1", "b", "b")))
            assert ttls[0] is None and all(0 < ttl <= 100 for ttl in ttls[1:])
            assert sorted([key async for key in cache.keys("a")]) == ["a1", "a2"]
            assert await cache.delete_prefix("a") == 2
            assert [key async for key in cache] == ["b"]

    asyncio.run(test())
