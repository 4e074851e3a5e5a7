"""The storage for `limits`."""

import threading
import time
import uuid
from concurrent.futures import ThreadPoolExecutor

import pytest
from limits import parse
from limits.errors import ConfigurationError
from limits.storage import storage_from_string
from limits.strategies import STRATEGIES

import coterie.clients.contrib.limits  # noqa: F401 (registers the scheme)

from support.processes import until

every_window = pytest.mark.parametrize("strategy", ["moving-window", "sliding-window-counter"])
every_strategy = pytest.mark.parametrize("strategy", sorted(STRATEGIES))


def url_of(cluster):
    return f"coterie://{','.join(cluster.endpoints).replace('tcp://', '')}/{uuid.uuid4().hex}"


@pytest.fixture
def storage(cluster):
    return storage_from_string(url_of(cluster), timeout=30)


@every_strategy
def test_concurrent_hits_pass_exactly_up_to_the_limit(storage, strategy):
    limiter, limit = STRATEGIES[strategy](storage), parse("25/hour")
    with ThreadPoolExecutor(8) as pool:
        assert sum(pool.map(lambda _: limiter.hit(limit), range(60))) == 25
    assert limiter.get_window_stats(limit).remaining == 0


@pytest.mark.slow
@every_strategy
def test_a_window_passes_by_the_clock_of_the_cluster(storage, strategy, monkeypatch):
    limiter, hourly, short = STRATEGIES[strategy](storage), parse("1/hour"), parse("1/second")
    assert limiter.hit(hourly) and limiter.hit(short)
    later = time.time() + 86_400
    monkeypatch.setattr(time, "time", lambda: later)
    assert not limiter.hit(hourly)
    until(lambda: limiter.hit(short), "the next window")


@every_window
def test_concurrent_refused_hits_use_nothing_up(storage, strategy):
    limiter = STRATEGIES[strategy](storage)
    limit = parse("100/day")
    together = threading.Barrier(8)

    def upload(user):
        together.wait()
        return limiter.hit(limit, user, cost=60)

    with ThreadPoolExecutor(8) as pool:
        for user in "abc":
            assert sum(pool.map(upload, [user] * 8)) == 1
            assert limiter.get_window_stats(limit, user).remaining == 40


@pytest.mark.parametrize(
    ("url", "options", "text"),
    [
        ("coterie://?db=1", {}, "'db'"),
        ("coterie://", {"durable": False}, "'durable'"),
        ("coterie://", {"connection_pool": None}, "'connection_pool'"),
        ("async+coterie://", {"implementation": "redispy"}, "'implementation'"),
    ],
)
def test_bad_settings_are_named(url, options, text):
    with pytest.raises(ConfigurationError, match=text):
        storage_from_string(url, **options)
