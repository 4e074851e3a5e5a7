"""A kombu channel that consumes from several queues."""

import uuid

import pytest
from kombu import Connection, Queue

from support.processes import until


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


def test_a_cancelled_queue_gives_back_its_buffered_messages_and_their_room(connection):
    got = []
    with consumer(connection, "ab", got, prefetch_count=2) as running:
        with pytest.raises(TimeoutError):
            connection.drain_events(timeout=0)
        send(connection, "aa")
        until(lambda: len(running.channel._fetcher._buffer) == 2, "both are buffered")
        running.cancel_by_queue("a")
        send(connection, "bb")
        drain(connection, got, 2)
    assert [message.payload for message in got] == ["b", "b"]
    assert [one.deliveries for one in connection.transport.cluster.queue("a").peek(9)] == [0, 0]
