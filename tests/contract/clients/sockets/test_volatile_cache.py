"""Volatile caches, settings and memory limits on real nodes."""

import pickle
import urllib.request

import pytest
from prometheus_client.parser import text_string_to_metric_families

import coterie

from support.clusters import new_cluster
from support.processes import until

LIMIT = 16 << 20


@pytest.fixture(scope="module")
def node():
    with new_cluster(1, env={"COTERIE_CACHE_MEMORY_BYTES": str(LIMIT)}) as cluster:
        yield cluster


@pytest.fixture
def c(node):
    with node.client(timeout=30) as client:
        yield client
        for info in client.caches():
            client.cache(info.name).clear()


def http(node, path, body=None):
    url, method = node.http[0] + path, "PUT" if body else "GET"
    opener = urllib.request.build_opener(urllib.request.ProxyHandler({}))
    with opener.open(urllib.request.Request(url, body, method=method)) as response:
        return response.read()


def metric(node, name):
    families = text_string_to_metric_families(http(node, "/metrics?format=prometheus").decode())
    values = [s.value for f in families for s in f.samples if s.name == f"coterie_{name}"]
    assert values
    return sum(values)


def info(c, name):
    return next(one for one in c.caches() if one.name == name)


@pytest.mark.parametrize("near", [0, 10])
def test_a_volatile_cache_supports_the_cache_operations(c, near):
    cache = c.cache("ops", durable=False, near=near)
    version = cache.set("a", b"1")
    assert cache.cas("a", b"x", version - 1) is None
    assert cache.cas("a", b"2", version) > version
    assert not cache.add("a", b"x")
    assert cache.incr("a") == 3
    cache.set_many({"b": b"", "c": b"c"}, ttl=600)
    assert dict(cache.items()) == {"a": b"3", "b": b"", "c": b"c"}
    assert cache.pop("c") == b"c"
    assert not cache.delete("c")
    assert cache.touch("b", 0.01)
    until(lambda: len(cache) == 1, "expiry")
    assert cache.get("b") is None
    assert cache.clear() == 1
    assert cache.get("a") is None


def test_callers_without_the_option_share_it_and_write_no_log(node, c):
    near = c.cache("shared", durable=False, near=10)
    near["k"] = b""
    before = metric(node, "proposals_total")
    with node.client() as other:
        for n in range(100):
            other.cache("shared")["k"] = b"%d" % n
            assert near["k"] == b"%d" % n
    http(node, "/cache/shared/k", b"http")
    assert near["k"] == http(node, "/cache/shared/k") == b"http"
    assert metric(node, "proposals_total") - before < 30


def test_other_settings_are_refused_and_lose_nothing(c):
    c.cache("old")["k"] = b"v"
    for settings in ({"durable": False}, {"max_bytes": 1 << 20}):
        with pytest.raises(coterie.SettingsDiffer, match="durable keys"):
            c.cache("old", **settings).get("k")
    assert c.cache("old")["k"] == b"v"
    c.cache("old").clear()
    copy = pickle.loads(pickle.dumps((c, c.cache("old", durable=False))))  # noqa: S301
    copy[1]["k"] = b"w"
    for settings in ({"durable": True}, {"max_bytes": 1 << 20}):
        with pytest.raises(coterie.SettingsDiffer, match="durable=False"):
            c.cache("old", **settings)["k"] = b"x"
    assert c.cache("old")["k"] == b"w"


def test_an_existing_cache_can_be_declared_durable(c):
    c.cache("kept")["k"] = b"v"
    assert c.cache("kept", durable=True).pop("k") == b"v"
    with pytest.raises(coterie.SettingsDiffer, match="durable=True"):
        c.cache("kept", durable=False).get("k")


@pytest.mark.parametrize("bad", [{"durable": "no"}, *({"max_bytes": n} for n in (0, 9, 1e9, True))])
def test_invalid_settings_are_refused_by_name(c, bad):
    with pytest.raises(ValueError, match=next(iter(bad))):
        c.cache("bad", **bad).get("k")


@pytest.mark.parametrize("durable", [True, False])
def test_max_bytes_evicts_from_near_caches_too(c, durable):
    name = f"small-{durable}"
    near = c.cache(name, durable=durable, max_bytes=100_000, near=10)
    near["first"] = b"v"
    assert near["first"] == b"v"
    c.cache(name).set_many({str(n): bytes(500) for n in range(1_000)})
    assert c.cache(name).get("first") is None
    assert near.get("first") is None
    assert near["999"]
    found = info(c, name)
    assert 80_000 < found.memory_bytes <= found.max_bytes == 100_000
    assert (found.durable, found.keys + found.evictions) == (durable, 1_001)
    with pytest.raises(coterie.TooLarge, match="max_bytes"):
        near["999"] = bytes(50_000)


def test_caches_are_listed_in_pages(c):
    for name in "zc", "za", "zb":
        c.cache(name)["k"] = b"v"
    assert [one.name for one in c.caches(after="z", limit=2)] == ["za", "zb"]
    assert c.caches(after="zb") == [coterie.CacheInfo("zc", True, None, 1, 2, 202, 0)]


@pytest.mark.slow
def test_memory_stays_bounded_when_writes_exceed_the_limit_tenfold(node, c):
    idle, cache = metric(node, "memory_bytes"), c.cache("flood", durable=False)
    cache["hot"] = c.cache("quiet", durable=False)["k"] = b"v"
    for batch in range(10 * LIMIT // 400_000):
        cache.set_many({f"{batch}/{n}": bytes(4_000) for n in range(100)})
        assert cache["hot"]
    assert c.cache("quiet")["k"]
    assert 0.9 * LIMIT < metric(node, "cache_memory_bytes") <= LIMIT
    assert metric(node, "memory_bytes") < idle + 1.5 * LIMIT
    assert metric(node, "cache_evictions_total") >= info(c, "flood").evictions > 30_000


def test_durable_values_displace_volatile_ones_and_then_raise_full(node, c):
    values = {str(n): bytes(100_000) for n in range(200)}
    c.cache("soft", durable=False).set_many(values)
    hard = c.cache("hard")
    with pytest.raises(coterie.Full, match="--cache-memory-bytes"):
        hard.set_many(values)
    until(lambda: 0.9 * LIMIT < metric(node, "cache_memory_bytes") <= LIMIT, "eviction")
    assert metric(node, "raft_log_size_bytes") < LIMIT / 2, "the log keeps a second copy"
    hard["0"] = values["0"]
    del hard["1"]
    hard["new"] = values["0"]
