"""The storage for `limits`."""

import asyncio
import time
import uuid

import pytest
from limits import aio, parse
from limits.storage import storage_from_string
from limits.strategies import STRATEGIES

from coterie.clients.contrib import windows
from coterie.clients.contrib.limits import CoterieStorage
from coterie.clients.core.cache.plugin import partition_key
from coterie.protocols.placement.ring import partition_of

from support.clusters import new_cluster
from support.processes import ended_after, line, user_program
from support.round_trips import round_trips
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
    cache = storage._counters.cache
    assert all(cache.ttl(key) <= 7_200 for key in cache.keys("limit/"))
    assert limiter.test(limit, user, cost=2) and not limiter.test(limit, user, cost=3)
    assert [limiter.hit(limit, user) for _ in range(3)] == [True, True, False]
    limiter.clear(limit, user)
    assert limiter.hit(limit, user, cost=5) and not limiter.hit(limit, "other", cost=5)
    assert storage.check() and storage.reset() == 2 and limiter.hit(limit, user)


@every_window
def test_a_hit_waits_for_a_refused_cost_to_be_taken_back(storage, monkeypatch, strategy):
    limiter = STRATEGIES[strategy](storage)
    limit = parse("100/day")
    counters = storage._counters
    assert limiter.hit(limit, cost=60)
    (counter,) = (key for key, value in counters.cache.items() if value == b"60")
    counters.cache.incr(counter, 60)

    def pause():
        counters.take_back(counter, 60)
        return 0

    monkeypatch.setattr(windows.random, "random", pause)
    assert limiter.hit(limit, cost=40)


def test_a_hit_is_counted_if_its_counter_expires_meanwhile(storage, monkeypatch):
    limiter = STRATEGIES["moving-window"](storage)
    limit = parse("1/day")
    counters = storage._counters

    def incr_then_expire(name, amount, ttl):
        monkeypatch.undo()
        count = counters.incr(name, amount, ttl)
        counters.delete([name])
        return count

    monkeypatch.setattr(counters, "incr", incr_then_expire)
    assert [limiter.hit(limit), limiter.hit(limit)] == [True, False]


def test_hits_that_are_not_recorded_expire_with_their_bucket(storage, monkeypatch):
    limiter = STRATEGIES["moving-window"](storage)
    limit = parse("3/day")
    monkeypatch.setattr(windows, "HITS_MAX", 1)
    for _ in range(3):
        assert limiter.hit(limit)
        age_cache(storage._counters.cache, 1_000)
    remaining = []
    age_cache(storage._counters.cache, 86_400 - 3_500)
    for _ in range(4):
        remaining.append(limiter.get_window_stats(limit).remaining)
        age_cache(storage._counters.cache, 1_000)
    assert remaining == [0, 1, 1, 3]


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
    cache = storage._counters.cache
    storage._counters.now()
    age_cache(cache, 10_000)
    cache.incr(f"limit/{part}/{limit.key_for()}", stored, ttl=ttl)
    assert limiter.get_window_stats(limit).remaining == remaining
    assert limiter.hit(limit) == bool(remaining)
    assert limiter.get_window_stats(limit).remaining == max(0, remaining - 1)
    age_cache(cache, ttl + 10)
    assert limiter.hit(limit, cost=100)


@every_window
@pytest.mark.parametrize("times", [(3_599.9, 3_600), (3_600, 3_599.9)])
def test_hits_that_race_on_two_counters_do_not_both_pass(storage, monkeypatch, strategy, times):
    limiter, limit, passed = STRATEGIES[strategy](storage), parse("1/hour"), []
    counters = storage._counters
    counters.cache.set(counters.name("start", limit.key_for()), b"0")
    incr = counters.incr

    def incr_after_another_hit(*args, **options):
        monkeypatch.undo()
        monkeypatch.setattr(counters, "now", lambda: times[1])
        passed.append(limiter.hit(limit))
        monkeypatch.setattr(counters, "now", lambda: 3_600)
        return incr(*args, **options)

    monkeypatch.setattr(counters, "now", lambda: times[0])
    monkeypatch.setattr(counters, "incr", incr_after_another_hit)
    assert not limiter.hit(limit) and passed == [True]
    assert limiter.get_window_stats(limit).remaining == 0


def test_a_sliding_window_starts_with_its_first_hit_and_weighs_the_previous_one(
    storage, monkeypatch
):
    limiter, limit = STRATEGIES["sliding-window-counter"](storage), parse("8/minute")
    for seconds, room in ((50, 8), (109, 0), (125, 2), (155, 4)):
        monkeypatch.setattr(storage._counters, "now", lambda seconds=seconds: seconds)
        assert sum(limiter.hit(limit) for _ in range(9)) == room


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
        cache = storage._counters.cache
        (key,) = (key for key, value in cache.items() if value == b"1")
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
def test_an_allowed_hit_takes_two_round_trips(cluster, strategy, scheme):
    storage, limit = storage_from_string(scheme + url_of(cluster)), parse("3/hour")
    limiter = (aio.strategies.STRATEGIES if scheme else STRATEGIES)[strategy](storage)

    def hit(user):
        return asyncio.run(limiter.hit(limit, user)) if scheme else limiter.hit(limit, user)

    assert hit("the first hit learns the time")
    for _ in range(3):
        assert round_trips(storage.client, lambda: hit("user")) == (True, 2)
    assert not hit("user")
    assert round_trips(storage.client, lambda: hit("user")) == (False, 1)


def test_a_hit_that_outlasts_its_window_counts_in_the_next(storage, monkeypatch):
    limiter, limit = STRATEGIES["sliding-window-counter"](storage), parse("9/hour")
    counters = storage._counters
    counters.cache.set(counters.name("start", limit.key_for()), b"0")
    monkeypatch.setattr(counters, "now", iter([3_599.999_999, 3_600]).__next__)
    assert limiter.hit(limit)
    assert [counters.cache[counters.name(n, limit.key_for())] for n in (0, 1)] == [b"0", b"1"]


def test_a_stalled_retry_and_a_hit_in_the_next_window_do_not_both_pass(storage, monkeypatch):
    counters, incr, passed = storage._counters, storage._counters.incr, []
    window = windows.SlidingWindow(counters, "key", 3_600)
    counters.cache.set(counters.name("start", "key"), b"0")

    def incr_after_the_retry(*args):
        counters.background.wait_for_all()
        monkeypatch.setattr(counters, "incr", incr)
        with monkeypatch.context() as stalled:
            stalled.setattr(window, "_read", lambda create: before_the_edge)
            passed.append(window._attempt(10, 10, is_first=False))
        return incr(*args)

    monkeypatch.setattr(counters, "now", lambda: 3_599.999_999)
    before_the_edge = window._read(create=True)
    monkeypatch.setattr(counters, "now", lambda: 3_660)
    monkeypatch.setattr(counters, "incr", incr_after_the_retry)
    assert not window.acquire(10, 5) and passed == [True]
