"""The storage for `limits`."""

import asyncio
import time
import uuid
from concurrent.futures import ThreadPoolExecutor

import pytest
from limits import aio, parse
from limits.storage import storage_from_string
from limits.strategies import STRATEGIES

from coterie.clients.cache.requests import TTL_MAX_S
from coterie.clients.contrib.limits import CoterieStorage
from coterie.clients.core.cache.plugin import partition_key
from coterie.protocols.mesi.messages import CheckCount, Count
from coterie.protocols.placement.ring import partition_of

from support.clusters import new_cluster
from support.processes import ended_after, line, user_program
from support.redis_server import NEEDED, redis_server
from support.time_travel import age_cache

every_window = pytest.mark.parametrize("strategy", ["moving-window", "sliding-window-counter"])
every_strategy = pytest.mark.parametrize("strategy", sorted(STRATEGIES))


def url_of(cluster):
    return f"coterie://{','.join(cluster.endpoints).replace('tcp://', '')}/{uuid.uuid4().hex}"


@pytest.fixture
def storage(cluster):
    return storage_from_string(url_of(cluster), timeout=30)


@every_strategy
def test_hits_are_counted_per_key_until_cleared(storage, strategy):
    limiter, limit, user = STRATEGIES[strategy](storage), parse("5/hour"), "é" * 300
    assert limiter.get_window_stats(limit, user).remaining == 5
    assert limiter.hit(limit, user, cost=3) and limiter.hit(limit, "other")
    reset_at, remaining = limiter.get_window_stats(limit, user)
    assert remaining == 2 and 3_500 < reset_at - time.time() <= 3_600
    cache = storage._cache
    assert all(cache.ttl(key) <= 7_200 for key in cache.keys("limit/"))
    assert limiter.test(limit, user, cost=2) and not limiter.test(limit, user, cost=3)
    assert [limiter.hit(limit, user) for _ in range(3)] == [True, True, False]
    limiter.clear(limit, user)
    assert limiter.hit(limit, user, cost=5) and not limiter.hit(limit, "other", cost=5)
    assert storage.check() and storage.reset() == 2 and limiter.hit(limit, user)


@pytest.mark.parametrize(
    ("strategy", "part", "ttl"),
    [
        ("fixed-window", "count", 86_400),
        ("moving-window", "bucket2", 86_400),
        ("sliding-window-counter", "0", 2 * 86_400),
    ],
)
@pytest.mark.parametrize(("stored", "remaining"), [(60, 40), (480, 0)])
def test_the_counters_of_earlier_releases_count(storage, strategy, part, ttl, stored, remaining):
    limiter = STRATEGIES[strategy](storage)
    limit = parse("100/day")
    cache = storage._cache
    cache.add("clock", b"", ttl=TTL_MAX_S)
    age_cache(cache, 10_000)
    cache.incr(f"limit/{part}/{limit.key_for()}", stored, ttl=ttl)
    assert limiter.get_window_stats(limit).remaining == remaining
    assert limiter.hit(limit) == bool(remaining)
    assert limiter.get_window_stats(limit).remaining == max(0, remaining - 1)
    age_cache(cache, ttl + 10)
    assert limiter.hit(limit, cost=100)


@every_strategy
def test_a_key_prefix_separates_limits_and_resets(cluster, strategy):
    url = url_of(cluster)
    limit = parse("1/hour")
    default, named, other = (
        STRATEGIES[strategy](CoterieStorage(url, timeout=30, **options))
        for options in ({}, {"key_prefix": "LIMITS"}, {"key_prefix": "other"})
    )
    assert [default.hit(limit), named.hit(limit), other.hit(limit)] == [True, False, True]
    assert other.storage.reset() == 1
    assert [default.hit(limit), other.hit(limit)] == [False, True]


@every_strategy
def test_the_async_storage_shares_counts_with_the_sync_one(cluster, strategy):
    url = url_of(cluster)
    limit = parse("5/hour")
    storage = storage_from_string(f"async+{url}", timeout=30)
    limiter = aio.strategies.STRATEGIES[strategy](storage)

    async def hits():
        return await asyncio.gather(*(limiter.hit(limit) for _ in range(8)))

    assert STRATEGIES[strategy](CoterieStorage(url, timeout=30)).hit(limit)
    assert sum(asyncio.run(hits())) == 4
    assert asyncio.run(storage.check()) and asyncio.run(storage.reset()) == 1


@NEEDED
@pytest.mark.slow
def test_windows_are_exact_on_a_redis_store():
    with redis_server() as server, new_cluster(1, store=server.url) as cluster:
        storage, limit = CoterieStorage(url_of(cluster), timeout=30), parse("25/day")
        for strategy, later in (("moving-window", 25), ("sliding-window-counter", 13)):
            hit = STRATEGIES[strategy](storage).hit
            for room in (25, later):
                with ThreadPoolExecutor(8) as pool:
                    assert sum(pool.map(hit, [limit] * 60)) == room
                age_cache(storage._cache, 1.5 * 86_400)


FLEET = """
import multiprocessing
from limits import aio, parse, storage, strategies
import coterie.clients.contrib.limits

def work(number):
    signal.alarm(120)
    os.nice(19)  # or the clients keep the nodes from a small machine's cores
    limiter = strategies.STRATEGIES[STRATEGY](storage.storage_from_string(URL, timeout=60))
    passed = 0
    while limiter.hit(parse("200/hour")):
        passed += 1
        with total.get_lock():
            total.value += 1
            if total.value == 60:
                print("under way", flush=True)
        if total.value > 150:
            killed.wait()
    return passed

signal.alarm(120)
context = multiprocessing.get_context("fork")
total, killed = context.Value("i"), context.Event()
with context.Pool(50) as pool:
    passed = pool.map_async(work, range(50), 1)
    input()
    killed.set()
    print(sum(passed.get()))
"""


@pytest.mark.slow
@every_strategy
def test_50_processes_keep_a_limit_through_a_leader_kill(strategy):
    with new_cluster(3) as cluster:
        url = url_of(cluster)
        storage = CoterieStorage(url, timeout=30)
        STRATEGIES[strategy](storage).hit(parse("200/hour"))
        cache = storage._cache
        (key,) = cache
        group = partition_of(partition_key((cache.name, key)), 12)
        source = f"STRATEGY, URL = {strategy!r}, {url!r}\n{FLEET}"
        fleet = user_program(cluster.endpoints, source)
        try:
            assert line(fleet) == "under way"
            cluster.kill(cluster.leader(group))
        finally:
            code, output, errors = ended_after(fleet, "\n")
        assert (code, output.strip()) == (0, "199"), errors


@every_window
@pytest.mark.parametrize("scheme", ["", "async+"])
def test_a_hit_is_one_write_and_a_repeated_refusal_one_read(cluster, strategy, scheme, monkeypatch):
    storage, limit = storage_from_string(scheme + url_of(cluster)), parse("2/hour")
    limiter = (aio.strategies.STRATEGIES if scheme else STRATEGIES)[strategy](storage)
    channel, sent = storage.client._channel, []
    request = channel.request

    def hit(user):
        sent.clear()
        return asyncio.run(limiter.hit(limit, user)) if scheme else limiter.hit(limit, user)

    def record(call, cancel=False):
        sent.append(type(call.operation))
        return request(call, cancel)

    assert hit("the first hit looks for old counters")
    monkeypatch.setattr(channel, "request", record)
    outcomes = [(hit("user"), *sent) for _ in range(5)]
    assert outcomes == [(True, Count)] * 2 + [(False, Count)] + [(False, CheckCount)] * 2


def test_a_sliding_window_starts_with_its_first_hit_and_weighs_the_previous_one(storage):
    limiter, limit = STRATEGIES["sliding-window-counter"](storage), parse("8/day")
    for hours, room in ((0, 8), (23, 0), (5, 2), (12, 4)):
        age_cache(storage._cache, hours * 3_600)
        assert sum(limiter.hit(limit) for _ in range(9)) == room
