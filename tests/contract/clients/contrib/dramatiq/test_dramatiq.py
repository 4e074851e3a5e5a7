"""What the Dramatiq adapter does beyond Dramatiq's own tests, which `tests/frameworks` runs."""

import json
import threading
import time
import uuid
from concurrent.futures import ThreadPoolExecutor

import dramatiq
import pytest
from dramatiq.errors import ConnectionFailed, QueueJoinTimeout
from dramatiq.middleware import GroupCallbacks, Pipelines, Retries, SkipMessage, TimeLimit
from dramatiq.rate_limits import Barrier, ConcurrentRateLimiter
from dramatiq.results import ResultFailure, Results

import coterie
from coterie.clients.contrib.dramatiq import (
    CoterieBroker,
    CoterieRateLimiterBackend,
    CoterieResultBackend,
)
from coterie.clients.contrib.dramatiq import cluster as adapter

from support.clusters import new_cluster
from support.processes import until
from support.worker_sites import url_of


@pytest.fixture
def url(cluster):
    return f"coterie://{','.join(cluster.endpoints).replace('tcp://', '')}/{uuid.uuid4().hex}"


@pytest.fixture
def broker(url):
    return CoterieBroker(url, middleware=[Retries()])


@pytest.fixture
def worker(broker):
    worker = dramatiq.Worker(broker, worker_timeout=50, worker_threads=2)
    worker.start()
    yield worker
    worker.stop()


def test_join_waits_for_a_delay_and_flush_deletes_it_with_the_dead_letters(broker):
    actor = dramatiq.actor(lambda: None, actor_name="a", broker=broker)
    actor.send()
    broker.queue("default").get(timeout=5).reject()
    actor.send_with_options(delay=600_000)
    with pytest.raises(QueueJoinTimeout):
        broker.join("default", timeout=50)
    broker.flush_all()
    broker.join("default", timeout=5_000)
    assert broker.queue("default").dead_letters() == []


def test_a_consumer_holds_no_more_than_its_prefetch(broker):
    actor = dramatiq.actor(lambda: None, actor_name="a", broker=broker)
    for _ in range(3):
        actor.send()
    consumer = broker.consume("default", prefetch=2, timeout=50)
    held = [until(lambda: next(consumer), "a message") for _ in range(2)]
    assert next(consumer) is None
    consumer.ack(held.pop())
    consumer.requeue([*held, until(lambda: next(consumer), "the third message")])
    consumer.close()
    assert [broker.queue("default").get(timeout=5).deliveries for _ in range(2)] == [1, 1]


def test_a_retry_keeps_its_options_and_leaves_no_copy(broker, worker):
    seen = []

    class Record(dramatiq.Middleware):
        def before_process_message(self, broker, message):
            seen.append(dict(message.options))

    broker.add_middleware(Record())
    actor = dramatiq.actor(lambda: 1 / (len(seen) // 3), actor_name="a", broker=broker)
    actor.send_with_options(min_backoff=1, max_backoff=1)
    broker.join("default", timeout=30_000)
    worker.join()
    assert [options.get("retries") for options in seen] == [None, 1, 2]
    assert "ZeroDivisionError" in seen[2]["traceback"]
    assert broker.queue("default").stats()["put"] == 1


def test_a_retry_that_is_too_large_is_a_dead_letter(broker, worker):
    actor = dramatiq.actor(lambda text: 1 / 0, actor_name="a", broker=broker)
    actor.send("x" * (2**20 - 250))
    broker.join("default", timeout=30_000)
    assert broker.queue("default").dead_letters()[0].reason.startswith("TooLarge")


def test_odd_fields_do_not_stop_a_worker(broker, worker):
    ran = threading.Event()
    fields = dramatiq.actor(ran.set, actor_name="a", broker=broker).message().asdict()
    for change in ({"actor_name": []}, {"options": 1}, {"queue_name": "other"}):
        broker.queue("default").put(json.dumps(fields | change).encode())
    until(lambda: broker.queue("default").stats()["acked"] == 1, "the last message")
    assert ran.is_set() and broker.queue("default").stats()["dead"] == 0


def test_a_group_calls_back_once(url, broker, worker, monkeypatch):
    monkeypatch.setattr(dramatiq.broker, "global_broker", broker)
    broker.add_middleware(GroupCallbacks(CoterieRateLimiterBackend(url)))
    done = []
    actor = dramatiq.actor(lambda value: done.append(value), actor_name="a", broker=broker)
    group = dramatiq.group([actor.message(1) for _ in range(20)], broker=broker)
    group.add_completion_callback(actor.message(2))
    group.run()
    broker.join("default", timeout=30_000)
    assert done == [1] * 20 + [2]


def test_a_sum_over_several_keys_never_exceeds_its_maximum(url):
    backend, keys = CoterieRateLimiterBackend(url), ["a", "b", "c", "d"]

    def take(key):
        return backend.incr_and_sum(key, lambda: keys, 1, 5, 600_000)

    with ThreadPoolExecutor(8) as pool:
        taken = sum(pool.map(take, keys * 4))
    assert taken + sum(map(take, keys * 2)) == 5


class UnprintableError(Exception):
    def __str__(self):
        raise RuntimeError


@pytest.mark.parametrize("error", [UnprintableError(), ValueError("x" * 2**20)], ids=type)
def test_any_error_is_retried_and_then_stored(url, broker, worker, error):
    broker.add_middleware(Results(backend=(backend := CoterieResultBackend(url))))
    runs = []

    def fail():
        runs.append(1)
        raise error

    actor = dramatiq.actor(fail, broker=broker, store_results=True, max_retries=1, max_backoff=1)
    with pytest.raises(ResultFailure, match=type(error).__name__):
        backend.get_result(actor.send(), block=True, timeout=30_000)
    assert len(runs) == 2
    assert broker.queue("default").dead_letters()[0].reason.startswith(type(error).__name__)


@pytest.mark.parametrize("gets_room", [True, False])
def test_a_refused_successor_is_not_lost(broker, worker, monkeypatch, caplog, gets_room):
    monkeypatch.setattr(adapter, "ROOM_WAIT_S", 600 if gets_room else 0)
    broker.add_middleware(Pipelines())
    first = dramatiq.actor(lambda: 1, actor_name="a", broker=broker)
    second = first.message().copy(queue_name="next")
    successors = broker.queue("next")
    successors.configure(max_length=1)
    successors.put(b"older")
    dramatiq.pipeline([first.message(), second], broker=broker).run()
    if gets_room:
        until(lambda: "Waiting for the cluster" in caplog.text, "the worker waits")
    else:
        assert until(broker.queue("default").dead_letters, "it is dead")[0].reason[:4] == "Full"
    successors.get(timeout=5).ack()
    assert broker.queue("default").redrive() == (not gets_room)
    assert json.loads(successors.get(timeout=30).body)["args"] == [1]


def test_the_time_limit_ends_with_the_actor(broker):
    limit, calls = TimeLimit(), []
    limit.after_process_message = lambda *_, **__: calls.append("limit")
    later = dramatiq.Middleware()
    later.after_process_message = lambda *_, **__: calls.append("store")
    broker.add_middleware(limit)
    broker.add_middleware(later)
    broker.emit_after("process_message", object())
    assert calls[:2] == ["limit", "store"]


def test_both_runs_of_a_pipelines_step_send_the_same_member(broker):
    broker.add_middleware(Pipelines())
    actor = dramatiq.actor(lambda: None, actor_name="a", broker=broker)
    for _ in range(2):
        dramatiq.pipeline([actor.message(), actor.message()], broker=broker).run()
    consumer = broker.consume("default", prefetch=9, timeout=50)

    def take(count):
        return [until(lambda: next(consumer), "a message") for _ in range(count)]

    one, other = take(2)
    for finished in (one, one, other):
        broker.emit_after("process_message", finished, result=1)
    assert [step.identity for step in take(3)] == [one.identity, one.identity, other.identity]
    assert one.identity != other.identity
    consumer.close()


@pytest.mark.parametrize("where", ["actor", "middleware"])
def test_each_arrival_at_any_barrier_counts_once_however_often_its_message_runs(url, broker, where):
    barrier = Barrier(CoterieRateLimiterBackend(url), "any")
    barrier.create(3)
    arrivals = []

    def arrive(*_, **__):
        arrivals.extend([barrier.wait(block=False), barrier.wait(block=False)])

    hook = dramatiq.Middleware()
    setattr(hook, f"{'before' if where == 'actor' else 'after'}_process_message", arrive)
    broker.add_middleware(hook)
    dramatiq.actor(lambda: None, actor_name="a", broker=broker).send()
    consumer = broker.consume("default", timeout=50)
    for _ in range(3):
        message = until(lambda: next(consumer), "the message")
        broker.emit_before("process_message", message)
        broker.emit_after("process_message", message)
        broker.emit_before("ack", message)
        consumer.requeue([message])
    consumer.close()
    assert arrivals == [False] * 6
    assert barrier.wait(block=False)


def test_each_run_of_a_message_gives_its_limiters_place_back(url, broker, worker):
    mutex = ConcurrentRateLimiter(CoterieRateLimiterBackend(url), "mutex")
    runs = []

    def fail():
        with mutex.acquire():
            runs.append(1)
        raise ValueError

    dramatiq.actor(fail, broker=broker, max_retries=2, max_backoff=1).send()
    broker.join("default", timeout=30_000)
    assert len(runs) == 3


@pytest.mark.parametrize(
    ("max_priority", "given", "order"),
    [
        (None, [0, 5, 300, 127], [300, 127, 5, 0]),
        (3, [0, 3, 9, 2], [3, 9, 2, 0]),
        (255, [0, 200, 255, 1], [255, 200, 1, 0]),
    ],
)
def test_priorities_are_capped_as_on_rabbitmq(url, max_priority, given, order):
    broker = CoterieBroker(url, max_priority=max_priority)
    for priority in given:
        broker.enqueue(dramatiq.Message("default", "a", (), {}, {"broker_priority": priority}))
    bodies = [json.loads(one.body) for one in broker.queue("default").peek(9)]
    assert [body["options"]["broker_priority"] for body in bodies] == order


def test_a_body_that_was_put_with_its_eta_waits_in_the_queue(broker, worker):
    ran = threading.Event()
    actor = dramatiq.actor(ran.set, actor_name="a", broker=broker)
    later = actor.message_with_options(eta=(time.time() + 600) * 1000)
    broker.queue("default").put_many([later.encode()] * 20)
    broker.queue("default").put(actor.message_with_options(eta=1).encode())
    wanted = {"delayed": 20, "leased": 0, "ready": 0}
    until(lambda: wanted.items() <= broker.queue("default").stats().items(), "the delays")
    assert ran.wait(30)


def test_a_message_that_was_returned_is_skipped_without_a_result(url, broker):
    broker.add_middleware(Results(backend=(backend := CoterieResultBackend(url))))
    dramatiq.actor(lambda: None, actor_name="a", broker=broker, store_results=True).send()
    consumer = broker.consume("default", timeout=50)
    message = until(lambda: next(consumer), "the message")
    consumer.stop()
    with pytest.raises(SkipMessage):
        broker.emit_before("process_message", message)
    broker.emit_after("skip_message", message)
    consumer.ack(message)
    consumer.close()
    assert backend.cache.size() == 0
    assert broker.queue("default").get(timeout=5).deliveries == 1


def test_brokers_share_a_client_until_one_is_closed(url):
    first, second = CoterieBroker(url), CoterieBroker(url)
    first.close()
    assert first.client is second.client is not CoterieBroker(url).client
    second.enqueue(dramatiq.Message("default", "a", (), {}, {}))
    assert first.queue("default").qsize() == 1


def test_a_counter_that_an_older_worker_left_without_an_expiry_gets_one(url):
    backend = CoterieRateLimiterBackend(url)
    backend.cache.set(coterie.key("mutex"), (1, []))
    assert not backend.incr("mutex", 1, 1, 600_000)
    assert backend.cache.ttl(coterie.key("mutex")) is not None


def test_a_worker_stops_when_no_thread_can_start(broker, monkeypatch):
    def refuse(_):
        raise RuntimeError("can't create new thread at interpreter shutdown")

    dramatiq.actor(lambda: None, actor_name="a", broker=broker).send()
    consumer = broker.consume("default", timeout=5_000)
    until(lambda: next(consumer), "the message")
    with monkeypatch.context() as patch:
        patch.setattr(threading.Thread, "start", refuse)
        consumer.stop()
        consumer.close()
    assert broker.queue("default").qsize() == 1


@pytest.mark.slow
def test_a_join_reports_an_outage_that_begins_while_it_waits():
    with new_cluster(1) as cluster, ThreadPoolExecutor(1) as pool:
        broker = CoterieBroker(url_of(cluster))
        broker.queue("default").put(b"job")
        joining = pool.submit(broker.join, "default")
        with pytest.raises(TimeoutError):
            joining.result(1.5)
        cluster.kill(0)
        assert isinstance(joining.exception(30), ConnectionFailed)


@pytest.mark.parametrize("options", [{"broker_priority": "5"}, {"eta": "tomorrow"}])
def test_an_option_that_would_be_ignored_fails_the_send(broker, options):
    with pytest.raises(ValueError, match=min(options)):
        broker.enqueue(dramatiq.Message("default", "actor", (), {}, options))
    assert broker.queue("default").peek() == []


def test_only_an_actors_own_threads_wait_out_an_outage(broker, worker, monkeypatch):
    running, is_over, sent = threading.Event(), threading.Event(), []
    put = coterie.Queue.put

    def put_after_outage(*arguments, **options):
        if not is_over.is_set():
            running.set()
            raise coterie.Unavailable("no leader")
        return put(*arguments, **options)

    def send():
        return broker.enqueue(dramatiq.Message("later", "actor", (), {}, {}))

    @dramatiq.actor(broker=broker, max_retries=0)
    def parent():
        with ThreadPoolExecutor(1) as pool:
            sent.append(pool.submit(send).result())

    monkeypatch.setattr(coterie.Queue, "put", put_after_outage)
    put(broker.queue("default"), parent.message().encode())
    with ThreadPoolExecutor(1) as web_server:
        try:
            assert running.wait(30)
            with pytest.raises(ConnectionFailed):
                web_server.submit(send).result(5)
        finally:
            is_over.set()
    until(lambda: sent, "the actor's send")
