"""What the Dramatiq adapter does beyond Dramatiq's own tests, which `.ci/dramatiq` runs."""

import os
import uuid
from concurrent.futures import ThreadPoolExecutor
from types import SimpleNamespace

import pytest
from dramatiq.errors import ConnectionFailed
from dramatiq.middleware import Retries
from dramatiq.rate_limits import Barrier

import coterie
from coterie.clients.contrib.dramatiq import (
    CoterieBroker,
    CoterieRateLimiterBackend,
    counters,
)
from coterie.clients.contrib.dramatiq.cluster import this_thread


@pytest.fixture
def url(cluster):
    return f"coterie://{','.join(cluster.endpoints).replace('tcp://', '')}/{uuid.uuid4().hex}"


@pytest.fixture
def broker(url):
    return CoterieBroker(url, middleware=[Retries()])


@pytest.mark.parametrize("is_worker", [True, False])
def test_a_write_whose_response_is_lost_counts_once(url, monkeypatch, is_worker):
    backend = CoterieRateLimiterBackend(url)
    backend.add("left", 2, 600_000)
    cas = coterie.Cache.cas

    def lose_response(*arguments):
        cas(*arguments)
        raise coterie.Indeterminate("no response")

    with monkeypatch.context() as patch:
        patch.setattr(coterie.Cache, "cas", lose_response)
        patch.setattr(this_thread, "is_worker", is_worker, raising=False)
        if is_worker:
            assert backend.decr("left", 1, 0, 600_000)
        else:
            with pytest.raises(ConnectionFailed):
                backend.decr("left", 1, 0, 600_000)
    assert not backend.decr("left", 2, 0, 600_000)
    assert backend.cache.ttl(coterie.key("left")) is not None
    assert backend.decr("left", 1, 0, 600_000)


@pytest.mark.parametrize("size", [3, 80])
def test_a_member_that_runs_again_counts_once(url, monkeypatch, size):
    barrier = Barrier(CoterieRateLimiterBackend(url), "group")
    barrier.create(size)

    def finish(member):
        message = SimpleNamespace(identity=str(member), options={"group_completion_uuid": "group"})
        monkeypatch.setattr(this_thread, "finishing", message, raising=False)
        return barrier.wait(block=False)

    assert not any(map(finish, [*range(size - 1), *range(size - 1)]))
    assert finish("last")


def test_a_new_consumer_does_not_wait_out_an_outage(broker, monkeypatch):
    def fail(_):
        raise coterie.Unavailable("no leader")

    monkeypatch.setattr(this_thread, "is_worker", True, raising=False)
    monkeypatch.setattr(coterie.Queue, "stats", fail)
    with pytest.raises(ConnectionFailed):
        broker.consume("default")


@pytest.mark.parametrize(("processes", "threads"), [(4, 8), (32, 1)])
def test_a_member_of_a_group_costs_at_most_three_writes(url, monkeypatch, processes, threads):
    size, writes = 320, []

    def counted(method):
        def write(cache, key, *arguments, **options):
            writes.extend(key if isinstance(key, dict) else [key])
            return method(cache, key, *arguments, **options)

        return write

    backends = [CoterieRateLimiterBackend(url) for _ in range(processes)]
    Barrier(backends[0], "group").create(size)
    for name in ("add", "cas", "set", "set_many", "touch"):
        monkeypatch.setattr(coterie.Cache, name, counted(getattr(coterie.Cache, name)))

    def finish(thread):
        barrier, outcomes = Barrier(backends[thread % processes], "group"), []
        for member in range(size // 32):
            options = {"group_completion_uuid": "group"}
            this_thread.finishing = SimpleNamespace(identity=f"{thread}/{member}", options=options)
            outcomes.append(barrier.wait(block=False))
        return sum(outcomes)

    with ThreadPoolExecutor(processes * threads) as pool:
        assert sum(pool.map(finish, range(32))) == 1
    assert len(writes) <= 3 * size


def test_a_limiters_collisions_do_not_add_up_to_a_long_wait(url, monkeypatch):
    backend, pauses = CoterieRateLimiterBackend(url), []
    cas = coterie.Cache.cas
    clock = SimpleNamespace(monotonic=lambda: len(pauses) / 1e3, sleep=pauses.append)
    monkeypatch.setattr(counters, "time", clock)
    monkeypatch.setattr(coterie.Cache, "cas", lambda *all: len(pauses) > 20 and cas(*all))
    monkeypatch.setattr(counters, "SPREAD_ATTEMPTS", 0)
    backend._counter("limit", os.getpid())._spread_s = 0.01
    assert backend.incr("limit", 1, 1, 600_000)
    assert len(pauses) > 20 and sum(pauses) < 0.1
