"""The web adapters fail at once while the cluster is down, and wait during a failover."""

import contextlib
import itertools
import threading
import uuid
from concurrent.futures import ThreadPoolExecutor

import pytest
from limits import parse
from limits.errors import StorageError
from limits.strategies import STRATEGIES, FixedWindowRateLimiter

import coterie
from coterie.clients.contrib._shared import breaker, connection
from coterie.clients.contrib.django import CoterieCache
from coterie.clients.contrib.flask import CoterieCache as FlaskCache
from coterie.clients.contrib.limits import CoterieStorage
from coterie.protocols.mesi import messages as mesi
from coterie.protocols.mesi.home.volatile import LATE, LOST_WITH_HOME, OTHER_TERM

from support.clusters import new_cluster
from support.processes import until

NOT_SENT = "was not sent"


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
@pytest.mark.parametrize(("fault", "repair"), [("kill", "restart"), ("pause", "resume")])
def test_one_timeout_stops_every_cache_until_the_cluster_is_back(single, fault, repair):
    cache, sessions = django_cache(single), django_cache(single, DURABLE=True)
    until(lambda: works(lambda: sessions.set("user", "in")), "the first write")
    until(lambda: works(lambda: cache.get("page")), "the first read")
    getattr(single, fault)(0)
    with pytest.raises(coterie.Unavailable) as first:
        cache.get("page")
    assert NOT_SENT not in str(first.value)
    flask = FlaskCache(single.endpoints, timeout=1)
    storage = CoterieStorage(",".join(single.endpoints), wrap_exceptions=True, timeout=1)
    for call in (
        lambda: cache.get("page"),
        lambda: cache.keys("*"),
        lambda: cache.lock("l").acquire(),
        lambda: sessions.delete("user"),
        lambda: flask.set("page", 1),
    ):
        with pytest.raises(coterie.Unavailable, match=NOT_SENT):
            call()
    with pytest.raises(StorageError, match=NOT_SENT):
        FixedWindowRateLimiter(storage).hit(parse("1/minute"))
    assert not storage.check()

    getattr(single, repair)(0)
    until(lambda: works(lambda: cache.set("page", 1)) and storage.check(), "recovery")
    users = []
    until(lambda: works(lambda: users.append(sessions.get("user"))), "recovery of the sessions")
    assert users == ["in"]
    until(lambda: works(cache.lock("l").locked), "recovery of the locks")


def test_locks_work_while_only_the_sites_cache_is_down(cluster, monkeypatch):
    """Locks, and the cache of their timeouts, have their own breakers."""
    real_get = connection.AsyncCache.get

    async def get(self, key):
        if self.name.endswith("-locks"):
            return await real_get(self, key)
        raise coterie.Unavailable("the store does not answer")

    cache = django_cache(cluster, TIMEOUT=29)
    with cache.client:
        monkeypatch.setattr(connection.AsyncCache, "get", get)
        cache._cache.connection._open_all("the store does not answer")
        until(lambda: works(cache.lock("l").locked), "a lock call")
        with pytest.raises(coterie.Unavailable, match=NOT_SENT):
            cache.set("k", 1)


def fail_next_write(monkeypatch, cache, failure):
    channel = cache.client._channel
    request = channel.request

    async def fail_once(call, cancel=False):
        if type(call.operation) not in (mesi.Add, mesi.Cas, mesi.Increment, mesi.Touch):
            return await request(call, cancel)
        monkeypatch.undo()
        return failure

    monkeypatch.setattr(channel, "request", fail_once)


def test_a_volatile_write_is_repeated_only_if_its_effect_is_lost(cluster, monkeypatch):
    cache = django_cache(cluster, TIMEOUT=30)
    for write, result in (
        (lambda: cache.add("n", 1), True),
        (lambda: cache.set("n", 5, xx=True), True),
        (lambda: cache.incr("n"), 6),
        (lambda: cache.touch("n", 60), True),
    ):
        for failure in (LATE, OTHER_TERM):
            fail_next_write(monkeypatch, cache, failure)
            with pytest.raises(coterie.Indeterminate):
                write()
        fail_next_write(monkeypatch, cache, LOST_WITH_HOME)
        assert write() == result


@pytest.mark.slow
@pytest.mark.parametrize("fault", ["kill", "pause"])
def test_no_call_fails_when_one_node_is_lost(whole, fault):
    cache = django_cache(whole, TIMEOUT=5, NEAR=100)
    flask = FlaskCache(whole.endpoints, name=uuid.uuid4().hex, timeout=5)
    storage = CoterieStorage(",".join(whole.endpoints), name=uuid.uuid4().hex, timeout=5)

    def count(key):
        with contextlib.suppress(ValueError):  # the counter was lost
            cache.add(key, 1) or cache.incr(key)

    def locked(key):
        with cache.lock(key):
            pass

    def hit(strategy):
        return lambda key: STRATEGIES[strategy](storage).hit(parse("1000/hour"), key)

    calls = [
        *[count, flask.inc, lambda key: flask.add(key, 1), cache.touch] * 2,
        lambda key: cache.set(key, 1, xx=True),
        lambda key: cache.set_many(dict.fromkeys([key, "other"], 1)),
        lambda key: cache.get_or_set(key, 1),
        lambda key: cache.delete_pattern(f"{key}?"),
        cache.delete,
        cache.ttl,
        locked,
        *map(hit, STRATEGIES),
    ]
    rounds = [0] * len(calls)
    done = threading.Event()

    def serve(index):
        try:
            for key in itertools.cycle(map(str, range(20))):
                calls[index](key)
                rounds[index] += 1
                if done.is_set():
                    return
        finally:
            done.set()

    def serve_for_a_while():
        goal = [number + 5 for number in rounds]
        until(
            lambda: done.is_set() or all(map(int.__ge__, rounds, goal)), "more calls of each kind"
        )

    with ThreadPoolExecutor(len(calls)) as pool:
        results = pool.map(serve, range(len(calls)))
        try:
            serve_for_a_while()
            getattr(whole, fault)(whole.leader(1))
            serve_for_a_while()
        finally:
            done.set()
        assert list(results) == [None] * len(calls)


def test_waiters_for_a_lock_keep_their_places(cluster, client):
    cache = django_cache(cluster, TIMEOUT=2)
    order = []

    def take(number):
        with cache.lock("l"):
            order.append(number)

    def waiters():
        return sum(len(lock.waiters) for lock in client.locks(cache._cache.name))

    with ThreadPoolExecutor(6) as pool, cache.lock("l"):
        for number in range(6):
            pool.submit(take, number)
            until(lambda: waiters() > number, "the waiter")  # noqa: B023
            assert not cache.lock("l").acquire(blocking_timeout=0.4)
    assert order == list(range(6))


def raising(error):
    def call():
        raise error

    return call


def test_a_timeout_of_one_call_fails_no_other(cluster, monkeypatch):
    monkeypatch.setattr(breaker, "TIMED_OUT", 0)
    monkeypatch.setattr(breaker, "GRACE_S", 30)
    guarded = connection.open_cache(cluster.endpoints, {"name": uuid.uuid4().hex, "timeout": 30})
    with pytest.raises(coterie.Unavailable):
        guarded.breaker.call(raising(coterie.Unavailable("no leader of partition 3")))
    assert guarded.breaker.call(guarded.cache.get, "k") is None
