"""The storage for `limits`."""

import time
import uuid
from concurrent.futures import ThreadPoolExecutor

import pytest
from limits import parse
from limits.errors import ConfigurationError
from limits.storage import storage_from_string
from limits.strategies import STRATEGIES

from coterie.clients.contrib.limits import CoterieStorage
from coterie.clients.core.cache import partition_key
from coterie.protocols.placement.ring import partition_of

from support.clusters import new_cluster
from support.processes import ended_after, line, until, user_program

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
    assert all(storage._cache.ttl(key) <= 7_200 for key in storage._cache.keys("limit/"))
    assert limiter.test(limit, user, cost=2) and not limiter.test(limit, user, cost=3)
    assert [limiter.hit(limit, user) for _ in range(3)] == [True, True, False]
    limiter.clear(limit, user)
    assert limiter.hit(limit, user, cost=5) and not limiter.hit(limit, "other", cost=5)
    assert storage.check() and storage.reset() == 2 and limiter.hit(limit, user)


@every_strategy
def test_concurrent_hits_pass_exactly_up_to_the_limit(storage, strategy):
    limiter, limit = STRATEGIES[strategy](storage), parse("25/hour")
    with ThreadPoolExecutor(8) as pool:
        assert sum(pool.map(lambda _: limiter.hit(limit), range(60))) == 25
    assert limiter.get_window_stats(limit).remaining == 0


@every_strategy
def test_a_window_passes_by_the_clock_of_the_cluster(storage, strategy, monkeypatch):
    limiter, hourly, short = STRATEGIES[strategy](storage), parse("1/hour"), parse("1/second")
    assert limiter.hit(hourly) and limiter.hit(short)
    later = time.time() + 86_400
    monkeypatch.setattr(time, "time", lambda: later)
    assert not limiter.hit(hourly)
    until(lambda: limiter.hit(short), "the next window")


def test_a_moving_window_frees_a_bucket_one_window_after_its_last_hit(storage, monkeypatch):
    limiter, limit = STRATEGIES["moving-window"](storage), parse("3/hour")
    cache = storage._cache
    monkeypatch.setattr(storage, "_now", lambda: 0)
    assert limiter.hit(limit)
    (first,) = cache.keys("limit/")
    cache.touch(first, 1_000)
    assert limiter.hit(limit) and cache.ttl(first) > 3_500
    cache.touch(first, 1_000)
    monkeypatch.setattr(storage, "_now", lambda: 2_600)
    assert [limiter.hit(limit), limiter.hit(limit)] == [True, False]
    assert 900 < limiter.get_window_stats(limit).reset_time - time.time() <= 1_000
    cache.delete(first)
    assert [limiter.hit(limit) for _ in range(3)] == [True, True, False]


@pytest.mark.parametrize("strategy", ["moving-window", "sliding-window-counter"])
@pytest.mark.parametrize("times", [(3_599.9, 3_600), (3_600, 3_599.9)])
def test_hits_that_race_on_two_counters_do_not_both_pass(storage, monkeypatch, strategy, times):
    limiter, limit, passed = STRATEGIES[strategy](storage), parse("1/hour"), []
    incr = storage._cache.incr

    def incr_after_another_hit(*args, **options):
        monkeypatch.undo()
        monkeypatch.setattr(storage, "_now", lambda: times[1])
        passed.append(limiter.hit(limit))
        return incr(*args, **options)

    monkeypatch.setattr(storage, "_now", lambda: times[0])
    monkeypatch.setattr(storage._cache, "incr", incr_after_another_hit)
    assert not limiter.hit(limit) and passed == [True]
    assert limiter.get_window_stats(limit).remaining == 0


def test_a_sliding_window_weighs_the_previous_one(storage, monkeypatch):
    limiter, limit = STRATEGIES["sliding-window-counter"](storage), parse("8/minute")
    for seconds, room in ((59, 8), (75, 2), (105, 4)):
        monkeypatch.setattr(storage, "_now", lambda seconds=seconds: seconds)
        assert sum(limiter.hit(limit) for _ in range(9)) == room


@pytest.mark.parametrize(
    ("url", "options", "text"),
    [("coterie://?db=1", {}, "'db'"), ("coterie://", {"durable": False}, "'durable'")],
)
def test_bad_settings_are_named(url, options, text):
    with pytest.raises(ConfigurationError, match=text):
        CoterieStorage(url, **options)


FLEET = """
import multiprocessing
from limits import parse, storage, strategies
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
        (key,) = storage._cache.keys("limit/")
        group = partition_of(partition_key((storage._cache.name, key)), 12)
        source = f"STRATEGY, URL = {strategy!r}, {url!r}\n{FLEET}"
        fleet = user_program(cluster.endpoints, source)
        try:
            assert line(fleet) == "under way"
            cluster.kill(cluster.leader(group))
        finally:
            code, output, errors = ended_after(fleet, "\n")
        assert (code, output.strip()) == (0, "199"), errors
