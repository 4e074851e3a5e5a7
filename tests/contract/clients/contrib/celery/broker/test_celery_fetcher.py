"""A kombu channel that consumes from several queues."""

import threading
import uuid

import pytest
from kombu import Connection, Queue

import coterie
import coterie.clients.contrib.celery

from support.processes import until

NAMES = [f"q{number:02}" for number in range(30)]


def connect(endpoint, **options):
    url = f"{endpoint.replace('tcp', 'coterie')}/{uuid.uuid4().hex}"
    return Connection(url, transport_options=options)


@pytest.fixture
def connection(cluster):
    with connect(cluster.endpoints[0]) as connection:
        yield connection


def send(connection, names, **options):
    for name in names:
        connection.Producer().publish(name, routing_key=name, **options)


def consumer(connection, names, got, **options):
    return connection.Consumer(list(map(Queue, names)), on_message=got.append, **options)


def drain(connection, got, count):
    while len(got) < count:
        connection.drain_events(timeout=30)


def work(connection, got, count):
    for position in range(len(got), count):
        drain(connection, got, position + 1)
        got[position].ack()
    return [message.payload for message in got]


def total(connection, field):
    return sum(connection.transport.cluster.queue(name).stats()[field] for name in NAMES)


def test_many_queues_need_no_thread_and_deliver_the_urgent_message_first(connection):
    send(connection, NAMES)
    send(connection, NAMES[-1:], priority=3)
    threads, got = set(threading.enumerate()), []
    with consumer(connection, NAMES, got, prefetch_count=2):
        drain(connection, got, 2)
        assert set(threading.enumerate()) <= threads
        assert got[0].properties["priority"] == 3
        assert total(connection, "delivered") == 2 and total(connection, "consumers") == len(NAMES)
        got.pop().ack(), got.pop().ack()
        work(connection, got, len(NAMES) - 1)
    assert total(connection, "acked") == len(NAMES) + 1


@pytest.mark.parametrize("strategy", ["round_robin", "sorted"])
@pytest.mark.parametrize("count", [1, 3])
def test_a_consumer_counts_before_its_first_poll(cluster, strategy, count):
    with (
        connect(cluster.endpoints[0], queue_order_strategy=strategy) as connection,
        consumer(connection, NAMES[:count], []),
    ):
        until(lambda: total(connection, "consumers") == count, "each queue has its consumer")


@pytest.mark.parametrize("steps", [None, [0, 3, 6, 9]])
def test_only_priority_steps_keep_a_queue_behind_a_backlog(cluster, steps):
    got = []
    with connect(cluster.endpoints[0], priority_steps=steps) as connection:
        send(connection, ["bulk"] * 40, priority=3)
        send(connection, ["mail"], priority=9 if steps else 0)
        with consumer(connection, ["bulk", "mail"], got, prefetch_count=1):
            assert work(connection, got, 41).index("mail") == (40 if steps else 20)


def test_the_order_of_queues_includes_a_later_consumer(cluster):
    got = []
    with connect(cluster.endpoints[0], queue_order_strategy="sorted") as connection:
        send(connection, "ba")
        with consumer(connection, "b", got, prefetch_count=1):
            until(lambda: connection.transport.cluster.queue("b").stats()["consumers"], "it counts")
            with consumer(connection, "a", got):
                assert work(connection, got, 2) == ["a", "b"]


def test_queues_and_the_limit_change_while_it_consumes(connection):
    got = []
    with consumer(connection, "a", got, prefetch_count=1) as running:
        send(connection, "abb")
        drain(connection, got, 1)
        running.add_queue(Queue("b"))
        running.consume()
        running.cancel_by_queue("a")
        send(connection, "a", priority=9)
        running.qos(prefetch_count=3)
        drain(connection, got, 3)
        running.add_queue(Queue("a"))
        running.consume()
        got[0].ack()
        assert work(connection, got, 4) == list("abba")


def test_two_consumers_of_one_queue_take_turns_and_end_apart(connection):
    first, second = [], []
    with consumer(connection, "a", first):
        with consumer(connection, "a", second):
            send(connection, "aaaa")
            drain(connection, second, 2)
        send(connection, "a")
        drain(connection, first, 3)
    assert (len(first), len(second)) == (3, 2)


@pytest.mark.parametrize("no_ack", [False, True])
def test_without_a_limit_more_than_a_buffer_arrives(cluster, no_ack):
    got = []
    with connect(cluster.endpoints[0], confirm_publish=False) as connection:
        send(connection, "ab" * 150)
        with consumer(connection, "ab", got, no_ack=no_ack):
            drain(connection, got, 300)
    assert sorted(message.payload for message in got) == sorted("ab" * 150)


def test_the_end_of_the_client_reaches_the_consumer(connection):
    got = []
    with consumer(connection, "ab", got, no_ack=True):
        send(connection, "a")
        drain(connection, got, 1)
        connection.transport.cluster.client.close()
        with pytest.raises(coterie.CoterieError, match="closed"):
            connection.drain_events(timeout=30)
