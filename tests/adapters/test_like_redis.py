"""Seeded calls give the same values, types, errors and expiries as each library's Redis backend."""

import asyncio
import random
import time
import uuid
from datetime import timedelta

import pytest
from django.conf import settings
from django.core.cache.backends.redis import RedisCache
from flask import Flask
from flask_caching import Cache
from limits import aio, parse
from limits.storage import storage_from_string
from limits.strategies import STRATEGIES
from redis.exceptions import LockError, LockNotOwnedError

from coterie.clients.contrib.django import CoterieCache
from coterie.clients.contrib.limits import AsyncCoterieStorage, CoterieStorage

from support.redis_server import NEEDED, redis_server
from support.time_travel import age_cache, age_redis

pytestmark = [NEEDED, pytest.mark.slow]

seeds = pytest.mark.parametrize("seed", range(4))

STEPS = 80
SLACK_S = 100
"""More than a test takes, and less than any two expiries differ by."""

KEYS = ["a", "b", "c:1", "c:2"]
COUNTERS = ["m", "n"]
VALUES = [None, True, 0, 7, -(2**70), 1.5, "", "7", b"7", [1, {"x": (2,)}]]


@pytest.fixture(scope="module")
def server():
    with redis_server() as server:
        yield server


@pytest.fixture
def redis(server):
    server.flush()
    return server


def outcome(target, method, args, options):
    try:
        result = getattr(target, method)(*args, **options)
    except LockError as error:
        return LockNotOwnedError if isinstance(error, LockNotOwnedError) else LockError
    except (ValueError, TypeError) as error:
        return type(error)
    return sorted(result) if method in ("keys", "iter_keys") else result


def assert_same_expiries(ours, redis):
    stored = ours.client.cache(ours._cache.name)
    expected = {key.decode(): redis.client.ttl(key) for key in redis.client.keys("*")}
    assert {key: stored.ttl(key) or -1 for key in stored} == pytest.approx(expected, abs=SLACK_S)


def compare(calls, ours, theirs, backend, redis, *, unspecified=()):
    """`unspecified` names the methods for whose results Django's Redis backends disagree."""
    for step, (method, args, options) in enumerate(calls):
        actual = outcome(ours, method, args, options)
        expected = outcome(theirs, method, args, options)
        call = (step, method, args, options)
        if method in ("ttl", "pttl") and expected:
            slack = SLACK_S * (1000 if method == "pttl" else 1)
            assert type(actual) is int and abs(actual - expected) < slack, call
        elif method not in unspecified:
            assert repr(actual) == repr(expected), call
        if step % 5 == 0:
            assert_same_expiries(backend, redis)
        if step % 20 == 19:
            age_cache(backend.client.cache(backend._cache.name), 1_500)
            age_redis(redis.client, 1_500)
    assert_same_expiries(backend, redis)


def django_calls(rng, *, extended):
    for _ in range(3 * STEPS):
        key = rng.choice(KEYS)
        counter = rng.choice(COUNTERS)
        either = rng.choice([key, counter])
        value = rng.choice(VALUES)
        some = rng.sample(KEYS + COUNTERS, rng.randrange(4))
        version = rng.choice([{}, {}, {}, {"version": 2}])
        timeout = version | rng.choice([{}, *({"timeout": t} for t in (None, 0, -1, 1_000, 5_000))])
        calls = [
            ("get", [either, "absent"], version),
            ("get_many", [some], version),
            ("get_or_set", [key, value], timeout),
            ("has_key", [either], version),
            ("set", [key, value], timeout),
            ("set_many", [dict.fromkeys(some, 3)], timeout),
            ("add", [key, value], timeout),
            ("add", [counter, 5], timeout),
            ("touch", [either], timeout),
            ("incr", [counter, rng.randrange(-2, 9)], version),
            ("decr", [counter], version),
            ("delete", [either], version),
            ("delete_many", [some], version),
        ]
        if extended:
            seconds = rng.choice([0, 1_000, 5_000])
            pattern = rng.choice(["*", "c:*", "?", "[a-m]*"])
            calls += [
                ("set", [key, value], timeout | {rng.choice(["nx", "xx"]): True}),
                ("incr", [counter], version | {"ignore_key_check": True}),
                ("incr_version", [counter], {}),
                ("ttl", [either], version),
                ("pttl", [either], version),
                ("persist", [either], version),
                ("expire", [either, rng.choice([seconds, timedelta(seconds=seconds)])], version),
                ("pexpire", [either, 1000 * seconds], version),
                ("expire_at", [either, int(time.time()) + seconds], version),
                ("keys", [pattern], version),
                ("iter_keys", [pattern], version),
                ("delete_pattern", [pattern + "1"], version),
                ("delete", [either], version | {"prefix": rng.choice(["site", "other"])}),
            ]
        yield rng.choice(calls)


PARAMS = {"TIMEOUT": 2_000, "KEY_PREFIX": "site"}


@pytest.fixture
def django_cache(cluster):
    options = {"NAME": uuid.uuid4().hex, "TIMEOUT": 30}
    return CoterieCache(cluster.endpoints, {**PARAMS, "OPTIONS": options})


@pytest.fixture
def django_redis(redis):
    backend = pytest.importorskip("django_redis.cache").RedisCache
    if not settings.configured:
        settings.configure()
    return backend(redis.url, PARAMS)


@seeds
def test_django(django_cache, redis, seed):
    calls = django_calls(random.Random(seed), extended=False)
    theirs = RedisCache(redis.url, PARAMS)
    compare(calls, django_cache, theirs, django_cache, redis, unspecified=("set", "delete_many"))


@seeds
def test_django_redis(django_cache, django_redis, redis, seed):
    calls = django_calls(random.Random(seed), extended=True)
    compare(calls, django_cache, django_redis, django_cache, redis, unspecified=("set_many",))


@seeds
def test_locks(django_cache, django_redis, seed):
    rng = random.Random(seed)
    pairs = [
        [cache.lock(key, timeout=600, blocking=False) for cache in (django_cache, django_redis)]
        for key in "aab"
    ]
    calls = [
        *((method, [], {}) for method in ("acquire", "release", "locked", "owned", "reacquire")),
        ("acquire", [], {"blocking": True, "blocking_timeout": 0.01}),
        ("extend", [600], {}),
        ("extend", [600], {"replace_ttl": True}),
        ("__exit__", [None, None, None], {}),
    ]
    for step in range(STEPS):
        ours, theirs = rng.choice(pairs)
        call = rng.choice(calls)
        assert repr(outcome(ours, *call)) == repr(outcome(theirs, *call)), (step, call)


def flask_calls(rng):
    for _ in range(2 * STEPS):
        key = rng.choice(KEYS)
        counter = rng.choice(COUNTERS)
        either = rng.choice([key, counter])
        value = rng.choice(VALUES)
        some = rng.sample(KEYS + COUNTERS, rng.randrange(4))
        timeout = rng.choice([None, 0, -1, 1_000, 5_000])
        calls = [
            *((method, [either]) for method in ("get", "has", "delete")),
            *((method, some) for method in ("get_many", "get_dict", "delete_many", "unlink")),
            *((method, [key, value, timeout]) for method in ("set", "add")),
            *((method, [counter, rng.randrange(9)]) for method in ("inc", "dec")),
            ("set_many", [dict.fromkeys(some, 3), timeout]),
        ]
        yield *(("clear", []) if rng.random() < 0.04 else rng.choice(calls)), {}


@seeds
def test_flask(cluster, redis, seed):
    def backend(**config):
        app = Flask(__name__)
        cache = Cache(app, config={"CACHE_DEFAULT_TIMEOUT": 2_000, **config})
        return app.extensions["cache"][cache]

    ours = backend(
        CACHE_TYPE="coterie.clients.contrib.flask.CoterieCache",
        CACHE_COTERIE_URL=cluster.endpoints,
        CACHE_OPTIONS={"name": uuid.uuid4().hex, "timeout": 30},
    )
    theirs = backend(CACHE_TYPE="RedisCache", CACHE_REDIS_URL=redis.url)
    compare([("clear", [], {}), *flask_calls(random.Random(seed))], ours, theirs, ours, redis)


@seeds
@pytest.mark.parametrize("strategy", sorted(STRATEGIES))
@pytest.mark.parametrize("api", ["sync", "async"])
def test_limits(cluster, redis, monkeypatch, api, strategy, seed):
    rng = random.Random(seed)
    options = {"name": uuid.uuid4().hex, "timeout": 30}
    location = ",".join(cluster.endpoints)
    if api == "sync":
        ours = STRATEGIES[strategy](CoterieStorage(location, **options))
    else:
        ours = aio.strategies.STRATEGIES[strategy](AsyncCoterieStorage(location, **options))
    theirs = STRATEGIES[strategy](storage_from_string(redis.url))
    limit = parse("10/day")
    real_time = time.time
    passed_s = 0
    monkeypatch.setattr(time, "time", lambda: real_time() + passed_s)

    def both(method, *args, **options):
        actual = getattr(ours, method)(limit, *args, **options)
        expected = getattr(theirs, method)(limit, *args, **options)
        return asyncio.run(actual) if api == "async" else actual, expected

    for step in range(STEPS):
        user = rng.choice("aaab")
        method = "clear" if rng.random() < 0.03 else rng.choice(["hit", "hit", "hit", "test"])
        cost = {} if method == "clear" else {"cost": rng.choice([1, 1, 1, 2, 4, 11])}
        actual, expected = both(method, user, **cost)
        assert actual is expected, (step, method, cost)
        # In a window's first millisecond, Redis's storage says that it resets now.
        age_redis(redis.client, 0.002)
        actual, expected = both("get_window_stats", user)
        assert repr(actual.remaining) == repr(expected.remaining), step
        assert actual.reset_time == pytest.approx(expected.reset_time, abs=SLACK_S), step
        if rng.random() < 0.4:
            seconds = 1_300 * rng.choice([1, 1, 2, 9, 31, 63, 140])  # never close to a day
            passed_s += seconds
            age_cache(ours.storage.client.cache(options["name"]), seconds)
            age_redis(redis.client, seconds)
