"""What the Dramatiq adapter does beyond Dramatiq's own tests, which `tests/frameworks` runs."""

import math
import uuid
from concurrent.futures import ThreadPoolExecutor
from types import SimpleNamespace

import dramatiq
import pytest
from dramatiq.errors import ConnectionFailed
from dramatiq.middleware import Retries
from dramatiq.rate_limits import Barrier, ConcurrentRateLimiter, WindowRateLimiter

import coterie
from coterie.clients.contrib.dramatiq import (
    CoterieBroker,
    CoterieRateLimiterBackend,
    barriers,
)
from coterie.clients.contrib.dramatiq.cluster import this_thread

from support.clusters import new_cluster
from support.processes import until
from support.worker_sites import url_of


@pytest.fixture
def url(cluster):
    return f"coterie://{','.join(cluster.endpoints).replace('tcp://', '')}/{uuid.uuid4().hex}"


@pytest.fixture
def broker(url):
    return CoterieBroker(url, middleware=[Retries()])


def lose_first_response(monkeypatch, name):
    method = getattr(coterie.Cache, name)

    def lose_response(*arguments, **options):
        monkeypatch.setattr(coterie.Cache, name, method)
        method(*arguments, **options)
        raise coterie.Indeterminate("no response")

    monkeypatch.setattr(coterie.Cache, name, lose_response)


@pytest.mark.parametrize("minimum", [0, 1], ids=["limiter", "barrier"])
@pytest.mark.parametrize("is_worker", [True, False])
def test_a_write_whose_response_is_lost_counts_once(url, monkeypatch, is_worker, minimum):
    backend = CoterieRateLimiterBackend(url)
    backend.add("left", 3, 600_000)
    lose_first_response(monkeypatch, "count")
    monkeypatch.setattr(this_thread, "is_worker", is_worker, raising=False)
    if is_worker:
        assert backend.decr("left", 1, minimum, 600_000)
    else:
        with pytest.raises(ConnectionFailed):
            backend.decr("left", 1, minimum, 600_000)
    assert not backend.decr("left", 3, 0, 600_000)
    assert backend.cache.ttl(coterie.key("left")) is not None
    assert backend.decr("left", 2, 0, 600_000)


@pytest.mark.parametrize("kind", [ConcurrentRateLimiter, WindowRateLimiter])
@pytest.mark.parametrize("limit", [math.inf, 10**30, 2.5])
def test_a_limit_may_be_any_number(url, kind, limit):
    limiter = kind(CoterieRateLimiterBackend(url), "slots", limit=limit)
    with limiter.acquire(), limiter.acquire():
        pass


def test_an_add_whose_response_is_lost_knows_its_own_value(url, monkeypatch):
    backend = CoterieRateLimiterBackend(url)
    lose_first_response(monkeypatch, "add")
    monkeypatch.setattr(this_thread, "is_worker", True, raising=False)
    assert [backend.add("mutex", 1, 600_000) for _ in range(2)] == [True, False]


def test_a_member_counts_once_if_its_id_is_moved_while_it_runs_again(url, monkeypatch):
    backend, get = CoterieRateLimiterBackend(url), coterie.Cache.get
    for name, value in {"IDS_KEPT": 2, "MOVE_FROM": 4, "MOVE_BY": 4}.items():
        monkeypatch.setattr(barriers, name, value)
    backend.cache.set(coterie.key("group"), (100, [b"created"]))

    def arrive(member):
        return barriers.Barriers(backend.cache).arrive("group", member, amount=1, ttl_s=600)

    def let_others_arrive_after_the_mark_is_read(cache, key, default=None):
        value = get(cache, key, default)
        if key != coterie.key("group"):
            monkeypatch.setattr(coterie.Cache, "get", get)
            assert all(map(arrive, [b"twice", *(b"%d" % number for number in range(9))]))
        return value

    monkeypatch.setattr(coterie.Cache, "get", let_others_arrive_after_the_mark_is_read)
    assert arrive(b"twice")
    left, ids = backend.cache[coterie.key("group")]
    assert left == 90 and b"twice" not in ids


@pytest.mark.parametrize("size", [3, 80, pytest.param(1_050, marks=pytest.mark.slow)])
def test_a_member_that_runs_again_counts_once(url, monkeypatch, size):
    barrier = Barrier(CoterieRateLimiterBackend(url), "group")
    barrier.create(size)

    def finish(member):
        message = SimpleNamespace(identity=str(member), options={"group_completion_uuid": "group"})
        monkeypatch.setattr(this_thread, "finishing", message, raising=False)
        return barrier.wait(block=False)

    assert not any(map(finish, [*range(size - 1), *range(0, size - 1, size // 80 or 1)]))
    assert finish("last")


def test_a_new_consumer_does_not_wait_out_an_outage(broker, monkeypatch):
    def fail(_):
        raise coterie.Unavailable("no leader")

    monkeypatch.setattr(this_thread, "is_worker", True, raising=False)
    monkeypatch.setattr(coterie.Queue, "configure", fail)
    with pytest.raises(ConnectionFailed):
        broker.consume("default")


@pytest.mark.parametrize(("processes", "threads"), [(4, 8), (32, 1)])
def test_a_member_of_a_group_costs_one_write(url, monkeypatch, processes, threads):
    size, writes = 320, []

    def counted(method):
        def write(cache, key, *arguments, **options):
            writes.extend(key if isinstance(key, dict) else [key])
            return method(cache, key, *arguments, **options)

        return write

    backends = [CoterieRateLimiterBackend(url) for _ in range(processes)]
    Barrier(backends[0], "group").create(size)
    for name in ("add", "cas", "count", "set", "set_many", "touch"):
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
    assert len(writes) == size + 1  # The last member also announces the end.


@pytest.mark.slow
def test_a_retry_on_full_nodes_keeps_its_count_and_drops_its_traceback():
    limits = {f"COTERIE_QUEUE_{name}_BYTES": "2MiB" for name in ("MEMORY", "DISK")}
    with new_cluster(1, env=limits) as cluster:
        broker = CoterieBroker(url_of(cluster), middleware=[Retries(min_backoff=600_000)])
        queue = broker.queue("default")
        dramatiq.actor(print, broker=broker).send()
        consumer = broker.consume("default", timeout=50)
        message = until(lambda: next(consumer), "the message")
        for size in (100_000, 1_000):
            with pytest.raises(coterie.Full):
                for _ in range(2_000):
                    queue.put(bytes(size), delay=600, block=False)
        try:
            raise ValueError("x" * 40_000)
        except ValueError as error:  # as Dramatiq's worker does
            message.stuff_exception(error)
            broker.emit_after("process_message", message, exception=error)
        consumer.ack(message)
        consumer.close()
        [retry] = queue.retrying()
        broker.close()
    options = dramatiq.Message.decode(retry.body).options
    assert (retry.failure.type, options["retries"]) == ("ValueError", 1)
    assert "traceback" not in options
