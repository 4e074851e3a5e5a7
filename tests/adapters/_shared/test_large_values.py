"""Values in parts, through the Django, Flask and Celery adapters."""

import random
import time
import uuid
from types import SimpleNamespace

import pytest
from celery import Celery

import coterie
import coterie.clients.contrib.celery
from coterie.clients.cache import cache as caches
from coterie.clients.contrib import django, flask
from coterie.clients.contrib._shared import large_values

from support.clusters import new_cluster
from support.processes import side_by_side, until
from support.redis_server import NEEDED, redis_server
from support.releases import PREVIOUS, Installation
from support.users import User

pytestmark = pytest.mark.filterwarnings("ignore::django.core.cache.CacheKeyWarning")

A, B = b"a" * 2_500, b"b" * 2_500
LONG = "é" * 300


def backend(cluster, name=None, part_bytes=1_000, **options):
    options = {"NAME": name or uuid.uuid4().hex, "DURABLE": False, **options}
    cache = django.CoterieCache(cluster.endpoints, {"OPTIONS": options, "TIMEOUT": None})
    cache._cache._large.part_bytes = part_bytes
    cache.raw = cache._cache._large.remote
    return cache


def results(cluster, namespace):
    url = f"{cluster.endpoints[0].replace('tcp', 'coterie')}/{namespace}"
    return Celery(backend=url, set_as_current=False).backend


@pytest.fixture(scope="module")
def on_redis():
    with redis_server() as server, new_cluster(1, store=server.url) as cluster:
        yield cluster
        backend(cluster).client.close()


@pytest.fixture(params=["volatile", "durable", pytest.param("redis", marks=NEEDED)])
def cache(request):
    cluster = request.getfixturevalue("on_redis" if request.param == "redis" else "cluster")
    return backend(cluster, DURABLE=request.param != "volatile")


def parts(cache):
    return sorted(cache.raw.keys("chunk."))


def sweep(cache, monkeypatch, later_s):
    large_values._sweep_timer.cache_clear()
    monkeypatch.setattr(large_values, "time", SimpleNamespace(time=lambda: time.time() + later_s))
    assert cache.set("sweeper", A) and cache.delete("sweeper")


@pytest.mark.slow
def test_each_adapter_takes_32_mib(cluster):
    value = random.Random(1).randbytes(32 << 20)
    for cache in (
        backend(cluster, part_bytes=1 << 20, DURABLE=True),
        flask.CoterieCache(cluster.endpoints, name=uuid.uuid4().hex),
    ):
        assert cache.set("k", value) and cache.get("k") == value
        assert len(cache._cache._cache._impl._lru.lines) <= 1, "parts are in no near cache"
        assert cache.delete("k") and not len(cache._cache._cache)
    store = results(cluster, uuid.uuid4().hex)
    store.mark_as_done("task", value)
    assert store.get_result("task") == value
    store.forget("task")
    assert not len(store._store._cache)


@pytest.mark.parametrize("key", ["k", "k" * 250, LONG], ids=len)
def test_every_operation_treats_it_as_one_value(cache, key):
    assert not cache.set(key, A, xx=True) and not parts(cache)
    assert cache.add(key, A) and not cache.add(key, B) and not cache.add(key, 1)
    count = len(parts(cache))
    assert key in cache and cache.get(key) == A and cache.keys("*") == [key]
    assert cache.set(key, B, xx=True) and cache.get_or_set(key, A) == B
    assert cache.set_many({key: A, "small": 1}, 50) == []
    assert cache.get_many([key, "small", "no"]) == {key: A, "small": 1}
    assert all(0 < cache.raw.ttl(part) <= 50 for part in parts(cache))
    assert cache.touch(key, 900) and all(cache.raw.ttl(part) > 50 for part in parts(cache))
    assert cache.persist(key) and all(cache.raw.ttl(part) is None for part in parts(cache))
    with pytest.raises(TypeError):
        cache.incr(key)
    assert cache.incr_version(key) == 2 and cache.get(key, version=2) == A
    assert len(parts(cache)) == count <= 5
    assert len(list(cache._cache.keys("*"))) == 2


REMOVALS = {
    "set": lambda cache: cache.set("k", 1),
    "replace": lambda cache: cache.set("k", 1, xx=True),
    "set_many": lambda cache: cache.set_many({"k": 1}),
    "expire": lambda cache: cache.touch("k", 0),
    "delete": lambda cache: cache.delete("k"),
    "delete_many": lambda cache: cache.delete_many(["k", "no"]),
    "delete_pattern": lambda cache: cache.delete_pattern("*"),
}


def test_whoever_removes_a_value_frees_its_parts(cache):
    for name, remove in REMOVALS.items():
        assert cache.set("k", A) and cache.get("k") == A
        remove(cache)
        assert not parts(cache), name


def test_small_values_take_no_further_request(cache):
    cache._cache._large.remote = None
    for remove in REMOVALS.values():
        assert cache.set("k", b"\0chunks " + b"0" * 32 + b" 1") and cache.get("k")
        remove(cache)
    assert cache.add("k", 1) and not cache.add("k", 2) and cache.touch("k", 99) and "k" in cache


@pytest.mark.parametrize(
    "is_miss",
    [
        lambda cache: cache.get("k", 7) == 7,
        lambda cache: cache.get_many(["k"]) == {},
        lambda cache: not cache._cache.has(":1:k"),
        lambda cache: not cache.touch("k", 99),
        lambda cache: cache.add("k", 1) and cache.get("k") == 1,
        lambda cache: cache.add("k", B) and cache.get("k") == B,
        lambda cache: cache.incr("k", ignore_key_check=True) == 1,
    ],
)
def test_a_missing_part_is_a_miss(cache, is_miss):
    cache.set("k", A)
    old = parts(cache)
    del cache.raw[old[1]]
    assert is_miss(cache) and not set(old) & set(parts(cache))


def test_a_reader_follows_a_value_that_was_replaced(cache):
    cache.set("k", A)
    head = cache.raw[":1:k"]
    cache.set("k", B)
    assert B in cache._cache._large.join(":1:k", head)


def test_discarding_a_broken_value_spares_a_newer_one(cache, monkeypatch):
    cache.set("k", A)
    monkeypatch.setattr(large_values.LargeValues, "_is_whole", lambda *_: not cache.set("k", 1))
    assert not cache.add("k", 2) and cache.get("k") == 1


@pytest.mark.slow
def test_concurrent_writers_mix_nothing_and_leave_nothing(cache):
    def run(seed):
        rng = random.Random(seed)
        for _ in range(20):
            rng.choice([cache.set, cache.set, cache.add])("k", rng.choice([A, B, 1]))
            assert cache.get("k") in (A, B, 1, None)

    side_by_side(*[lambda seed=seed: run(seed) for seed in range(4)])
    assert len(parts(cache)) == {A: 3, B: 3, 1: 0}[cache.get("k")]


@pytest.mark.parametrize("key", ["k", LONG], ids=len)
def test_a_crashed_writers_parts_are_swept_once_it_cannot_be_running(cache, monkeypatch, key):
    def crash(*_, **__):
        raise SystemExit

    cache.set(key, A)
    live = parts(cache)
    with pytest.raises(SystemExit):
        cache._cache._store(crash, cache.make_key(key), B, None)
    sweep(cache, monkeypatch, 0)
    assert len(parts(cache)) == 2 * len(live)
    sweep(cache, monkeypatch, large_values.WRITE_MAX_S + 2)
    assert parts(cache) == live and cache.get(key) == A


def test_a_writer_that_was_paused_past_a_sweep_does_not_succeed(cache, monkeypatch):
    def after_a_pause(*args, **kwargs):
        sweep(cache, monkeypatch, large_values.WRITE_MAX_S + 2)
        cache.raw.set(*args, **kwargs)

    with pytest.raises(coterie.Indeterminate, match="write it again"):
        cache._cache._store(after_a_pause, ":1:k", A, None)
    assert cache.add("k", B) and cache.get("k") == B


@pytest.mark.slow
def test_the_permission_for_the_cache_is_enough():
    with new_cluster(1, keys=True) as cluster:
        writer, reader = (
            backend(cluster, "pages", KEYS=str(User(cluster, f"cache:pages:{right}").key))
            for right in ("write", "read")
        )
        with writer.client, reader.client:
            assert writer.set("k", A) and writer.set("k", B) and reader.get("k") == B
            with pytest.raises(coterie.PermissionDenied):
                reader.set("k", A)
            del writer.raw[parts(writer)[0]]
            assert reader.get("k") is None and len(parts(writer)) == 2


def test_a_head_that_may_be_stored_keeps_its_parts(cache):
    def time_out(*args, **kwargs):
        cache.raw.set(*args, **kwargs)
        raise coterie.Indeterminate("no response")

    with pytest.raises(coterie.Indeterminate):
        cache._cache._store(time_out, ":1:k", A, None)
    assert cache.get("k") == A


def test_parts_that_evict_each_other_are_refused_and_freed(cluster):
    cache = backend(cluster, MAX_BYTES=60_000)
    assert not cache.set("k", bytes(59_000))
    until(lambda: not len(cache.raw), "the parts are freed")


@pytest.mark.parametrize("durable", [True, False])
def test_a_refused_write_evicts_nothing(cluster, durable):
    limited = backend(cluster, MAX_BYTES=240_000, DURABLE=durable, part_bytes=12_000)
    limited.set_many(dict.fromkeys(map(str, range(400)), bytes(500)))
    assert limited.set("taken", 1)
    before = sorted(limited.raw.keys())
    unaware = backend(cluster, limited.raw.name, DURABLE=durable, part_bytes=12_000)
    for cache in (limited, unaware):
        assert not any(cache.set("k", bytes(size)) for size in (150_000, 230_000, 999_000))
        assert not cache.add("taken", bytes(30_000)) and not cache.set("k", bytes(30_000), xx=True)
    assert sorted(limited.raw.keys()) == before
    for number in range(10):  # Under random names, two of the parts would often share a partition.
        assert limited.set("k", bytes([number]) * 45_000)
        assert limited.get("k") == bytes([number]) * 45_000


def test_a_value_beyond_the_nodes_memory_evicts_nothing():
    with new_cluster(1, env={"COTERIE_CACHE_MEMORY_BYTES": "4MiB"}) as small:
        cache = backend(small, part_bytes=200_000)
        cache.set_many(dict.fromkeys(map(str, range(200)), bytes(500)))
        assert not cache.set("k", bytes(5 << 20))
        assert len(cache.raw) == 200
        assert cache.set("k", bytes(3 << 20)) and cache.get("k") == bytes(3 << 20)
        cache.client.close()


def test_nodes_that_report_no_heads_give_the_same_values(cache, monkeypatch):
    monkeypatch.setattr(caches, "heads_of_caller", dict)
    assert cache.set("k", A, 50) and cache.set("k", B, 50) and cache.persist("k")
    assert [cache.raw.ttl(part) for part in parts(cache)] == [None] * 3
    del cache.raw[parts(cache)[0]]
    assert cache.add("k", A) and cache.delete("k")
    sweep(cache, monkeypatch, large_values.WRITE_MAX_S + 2)
    assert not [part for part in parts(cache) if part.endswith(":k")]


@pytest.mark.slow
def test_a_crash_leaves_a_volatile_value_missing_and_a_durable_one_whole():
    with new_cluster(3) as cluster:
        volatile, durable = backend(cluster), backend(cluster, DURABLE=True)
        with volatile.client:
            assert volatile.set("k", A * 40) and durable.set("k", A * 40)
            cluster.kill(cluster.leader(1))
            assert volatile.get_or_set("k", B) == B == volatile.get("k")
            assert durable.get("k") == A * 40


OLD_PROCESS = """
import sys, celery, coterie.clients.contrib.celery
from coterie.clients.contrib import flask
from coterie.clients.contrib.django import CoterieCache

endpoint, name = sys.argv[1:]
cache = CoterieCache(endpoint, {"OPTIONS": {"NAME": name}})
cache.set("copy", cache.get("k"))
pages = flask.CoterieCache(endpoint, name=name)
assert pages.get("page") == bytes(2**21)
assert cache.delete("k")
backend = celery.Celery(backend=endpoint.replace("tcp", "coterie") + "/" + name).backend
assert backend.get_result("new") == "n" * 2**21
backend.forget("new")
backend.set("old", bytes(2**21))
"""


@pytest.mark.slow
@pytest.mark.parametrize("release", [PREVIOUS])
def test_a_released_process_runs_beside_this_one(cluster, tmp_path, old_source):
    name = uuid.uuid4().hex
    cache, store = backend(cluster, name), results(cluster, name)
    cache.set("k", A)
    pages = flask.CoterieCache(cluster.endpoints, name=name)
    assert pages.set("page", bytes(2**21)) and pages.get(":1:k") == A
    store.mark_as_done("new", "n" * 2**21)
    Installation(tmp_path / "old", old_source).run("-c", OLD_PROCESS, cluster.endpoints[0], name)
    assert cache.get("k") is None and cache.get("copy") == A
    assert store.get("old") == bytes(2**21)
    cache.delete("copy")
    pages.delete("page")
    store.set("old", b"small")
    assert list(store._store._cache) == ["old"]
