"""The web adapters fail at once while the cluster is down, and wait during a failover."""

import time
import uuid
from concurrent.futures import ThreadPoolExecutor

import pytest

import coterie
from coterie.clients.contrib.django import CoterieCache

from support.clusters import new_cluster
from support.processes import until


def django_cache(cluster, **options):
    options = {"NAME": uuid.uuid4().hex, "TIMEOUT": 1, "NEAR": 0, **options}
    return CoterieCache(cluster.endpoints, {"OPTIONS": options})


def works(call):
    try:
        call()
    except (coterie.Unavailable, coterie.Indeterminate):
        return False
    return True


@pytest.fixture
def single():
    with new_cluster(1) as cluster:
        yield cluster
        # Or its probes would go on, and could reach a later cluster on the same port.
        django_cache(cluster).client.close()


@pytest.mark.slow
def test_ignored_errors_are_misses(single):
    cache = django_cache(single, IGNORE_EXCEPTIONS=True)
    single.kill(0)
    assert (cache.get("k", 7), cache.get_many(["k"]), cache.get_or_set("k", 8)) == (7, {}, 8)
    assert cache.set_many({"k": 1}) == ["k"] and list(cache.iter_keys("*")) == []
    for method in (cache.delete, cache.touch, cache.incr, cache.decr, cache.has_key, cache.ttl):
        assert not method("k")
    for method in (cache.persist, cache.keys, cache.delete_pattern, cache.incr_version):
        assert not method("k")
    for method in (cache.set, cache.add, cache.expire, cache.expire_at):
        assert not method("k", 1)
    assert cache.clear() is cache.delete_many(["k"]) is None
    with pytest.raises(coterie.Unavailable):
        cache.lock("l").acquire()


@pytest.mark.slow
def test_a_failover_makes_calls_wait(whole):
    cache = django_cache(whole, DURABLE=True, TIMEOUT=30)
    cache.set_many(dict.fromkeys(range(24), 0))
    whole.kill(whole.leader())
    with ThreadPoolExecutor(8) as pool:
        assert list(pool.map(cache.incr, range(24))) == [1] * 24


LONG_CALLS = {
    "a wait for a lock": lambda cache: cache.lock("held").acquire(),
    "a timed wait for a lock": lambda cache: cache.lock("held").acquire(blocking_timeout=60),
    "set_many": lambda cache: cache.set_many(dict.fromkeys(range(8_000), 1)),
    "get_many": lambda cache: cache.get_many(range(8_000)),
    "delete_many": lambda cache: cache.delete_many(range(8_000)),
    "get_or_set": lambda cache: cache.get_or_set("absent", 1),
    "clear": lambda cache: cache.clear(),
}


@pytest.mark.slow
@pytest.mark.parametrize("call", LONG_CALLS)
def test_a_call_fails_within_about_one_timeout(single, call):
    cache = django_cache(single, NEAR=10)
    until(lambda: works(lambda: cache.set("k", 1)), "the first write")
    single.kill(0)
    began = time.monotonic()
    with pytest.raises((coterie.Unavailable, coterie.Indeterminate)):
        LONG_CALLS[call](cache)
    assert time.monotonic() - began < 2.5


@pytest.mark.slow
@pytest.mark.parametrize("fault", ["kill", pytest.param("pause", marks=pytest.mark.slow)])
def test_an_outage_ends_a_wait_for_a_lock(single, fault):
    cache = django_cache(single)
    until(lambda: works(cache.lock("l").locked), "the first call")
    holder = cache.lock("l")
    holder.acquire()
    with ThreadPoolExecutor(1) as pool, single.client() as watcher:
        waiting = pool.submit(cache.lock("l").acquire, blocking_timeout=20)
        until(lambda: any(lock.waiters for lock in watcher.locks()), "the waiter")
        getattr(single, fault)(0)
        assert isinstance(waiting.exception(timeout=2.5), coterie.Unavailable)
        if fault == "pause":
            single.resume(0)
            until(lambda: not any(lock.waiters for lock in watcher.locks()), "the withdrawal")


@pytest.mark.slow
def test_a_lock_with_a_timeout_is_free_after_its_release_met_an_outage(single):
    cache = django_cache(single)
    until(lambda: works(cache.lock("l").locked), "the first call")
    lock = cache.lock("l", timeout=600)
    assert lock.acquire()
    single.kill(0)
    assert not works(lambda: cache.get("k"))
    with pytest.raises(coterie.Indeterminate, match="still being retried"):
        lock.release()
    single.restart(0)
    with single.client() as watcher:
        assert watcher.lock(lock.name).acquire(timeout=30)


@pytest.mark.slow
def test_a_wait_for_a_lock_outlasts_a_failover(whole):
    cache = django_cache(whole, TIMEOUT=5)
    with ThreadPoolExecutor(1) as pool, whole.client() as watcher:
        with cache.lock("l"):
            waiting = pool.submit(cache.lock("l").acquire)
            until(lambda: any(lock.waiters for lock in watcher.locks()), "the waiter")
            assert not cache.lock("l").acquire(blocking_timeout=5.5)
            whole.kill(whole.leader())
        assert waiting.result(timeout=30)
