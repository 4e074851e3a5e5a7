"""The Django cache backend. tests/examples/test_shop.py runs it under gunicorn."""

import asyncio
import uuid
from concurrent.futures import ThreadPoolExecutor

import pytest
from django.core.exceptions import ImproperlyConfigured

import coterie
from coterie.clients.contrib.django import CoterieCache

from support.processes import until


@pytest.fixture(scope="module")
def backend():
    def make(**options):
        options = {"NAME": uuid.uuid4().hex, "KEYS": cluster.keys, **options}
        return CoterieCache(cluster.endpoints, {"OPTIONS": options})

    with coterie.LocalCluster(1, keys=True) as cluster, make().client:
        yield make


@pytest.fixture(params=[False, True], ids=["volatile", "durable"])
def cache(backend, request):
    return backend(DURABLE=request.param)


def test_values_keep_their_types(cache):
    values = dict(enumerate([None, True, -1, 2**70, 1.5, "7", b"7", {"a": (1,)}]))
    assert cache.set_many(values, 10**12) == []
    assert repr(cache.get_many([*values, "absent"])) == repr(values)


@pytest.mark.filterwarnings("ignore:Cache key")
def test_any_key_works(cache):
    keys = ["x" * 999 + "a", "x" * 999 + "b", "é" * 200, "a\nb", "\ud800", ""]
    cache.set_many({key: key for key in keys})
    assert [cache.get(key) for key in keys] == keys


def test_a_zero_timeout_expires_at_once(cache):
    cache.set_many(dict.fromkeys("abcd", 1))
    cache.set("a", 2, 0)
    cache.set_many({"b": 2}, -1)
    assert cache.touch("c", 0) and not cache.add("d", 2, 0) and cache.add("e", 2, 0)
    assert cache.get_many("abcde") == {"d": 1}


@pytest.mark.parametrize(("size", "limit"), [(2 << 20, None), (500_000, 400_000)])
def test_an_oversized_value_leaves_a_miss(backend, size, limit, caplog):
    cache, large = backend(MAX_BYTES=limit), bytes(size)
    cache.set_many(dict.fromkeys("abc", "old"))
    cache.set("a", large)
    assert asyncio.run(cache.aset_many({"b": large, "c": "new"})) == ["b"]
    assert cache.get_or_set("d", large) == large
    assert cache.get_many("abcd") == {"c": "new"}
    assert "not stored" in caplog.text


def test_incr_is_atomic_and_creates_nothing(cache):
    async def count():
        return await asyncio.gather(*(cache.aincr("n") for _ in range(20)))

    with pytest.raises(ValueError, match="not found"):
        cache.incr("n")
    assert cache.add("n", 0)
    assert sorted(asyncio.run(count())) == list(range(1, 21))
    assert (cache.incr("n", 0.5), cache.decr("n")) == (20.5, 19.5)


def test_threads_share_a_client_and_exclude_each_other(backend):
    def work(_):
        with lock:
            cache.set("n", cache.get("n", 0) + 1)
        return backend().client

    cache = backend()
    lock = cache.lock("n", timeout=60)
    with ThreadPoolExecutor(4) as pool:
        assert set(pool.map(work, range(20))) == {cache.client}
    assert cache.get("n") == 20


def test_an_expired_lock_does_not_release_its_successor(backend):
    cache = backend()
    first = cache.lock("l", timeout=60)
    assert first.acquire() and not cache.lock("l").acquire(blocking=False)
    with pytest.raises(coterie.Timeout), cache.lock("l", blocking_timeout=0.01):
        pass
    first.extend(0.01, replace_ttl=True)
    until(lambda: not first.owned(), "expiry")
    with cache.lock("l") as second:
        assert second.token > first.token
        with pytest.raises(coterie.LockLost, match="expired"):
            first.release()
        assert second.owned() and first.locked()


@pytest.mark.parametrize(
    ("location", "options", "text"),
    [("", {"NAER": 1}, "NAER"), ("", {"NEAR": -1}, "near"), ("redis://127.0.0.1:1/0", {}, "redis")],
)
def test_bad_settings_are_named(location, options, text):
    with pytest.raises(ImproperlyConfigured, match=text):
        CoterieCache(location, {"OPTIONS": options})
