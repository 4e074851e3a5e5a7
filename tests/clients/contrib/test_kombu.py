"""The kombu transport against a real cluster."""

import uuid

import pytest
from kombu import Connection, Exchange, Queue

import coterie
from coterie.clients.contrib.celery.cluster import Cluster

from support.processes import until


@pytest.fixture
def connection(cluster):
    url = ";".join(cluster.endpoints).replace("tcp", "coterie")
    with Connection(f"{url}/{uuid.uuid4().hex}") as connection:
        connection.connect()
        yield connection


@pytest.mark.parametrize(
    ("kind", "sizes"), [("direct", [1, 0, 0]), ("topic", [1, 1, 0]), ("fanout", [1, 1, 1])]
)
def test_another_connection_routes_by_the_bindings(connection, kind, sizes):
    keys = ["a.b", "a.*", "c"]
    queues = [Queue(key, Exchange("x", kind), key)(connection) for key in keys]
    for queue in queues:
        queue.declare()
    with connection.clone() as other:
        other.Producer().publish("body", exchange="x", routing_key="a.b")
        queues[0].unbind_from(queues[0].exchange, "a.b")
        assert [queue.purge() for queue in queues] == sizes
        other.Producer().publish("body", exchange="x", routing_key="a.b")
        assert queues[0].get() is None


def test_priority_prefetch_and_settlements(connection):
    stored, got = connection.transport.cluster.queue("q"), []
    for priority in range(5):
        connection.Producer().publish(priority, routing_key="q", priority=priority)
    channel = connection.channel()
    with channel, channel.Consumer([Queue("q")], on_message=got.append, prefetch_count=2):
        while len(got) < 2:
            connection.drain_events(timeout=10)
        with pytest.raises(TimeoutError):
            connection.drain_events(timeout=0.1)
        assert [message.payload for message in got] == [4, 3]
        got[0].ack()
        got[1].reject()
        connection.drain_events(timeout=10)
    until(lambda: stored.qsize() == 3, "unsettled messages return")
    assert len(stored.dead_letters()) == 1
    Queue("q")(connection).get().requeue()
    again = Queue("q")(connection).get()
    assert again.payload == 2 and again.delivery_info["redelivered"]


def test_an_ack_is_retried_and_stored_before_the_channel_closes(connection, monkeypatch):
    def fail_once(*_):
        monkeypatch.undo()
        raise coterie.Unavailable("no leader")

    monkeypatch.setattr(coterie.Queue, "ack_many", fail_once)
    connection.Producer().publish(1, routing_key="q")
    with connection.channel() as channel:
        Queue("q")(channel).get().ack()
    assert connection.transport.cluster.queue("q").stats()["acked"] == 1


def test_messages_expire(connection):
    producer, queue = connection.Producer(), connection.transport.cluster.queue
    producer.publish(1, routing_key="a", declare=[Queue("a", message_ttl=0.05)])
    producer.publish(1, routing_key="b", expiration=0.05)
    producer.publish(1, routing_key="b")
    until(lambda: (queue("a").qsize(), queue("b").qsize()) == (0, 1), "two expire")


def test_a_foreign_message_becomes_a_dead_letter(connection):
    stored = connection.transport.cluster.queue("q")
    stored.put(b"\xff")
    with connection.SimpleQueue("q") as queue:
        queue.put("good")
        assert queue.get(timeout=10).payload == "good"
    assert [letter.body for letter in stored.dead_letters()] == [b"\xff"]


def test_keys():
    with coterie.LocalCluster(1, keys=True) as cluster:
        url = cluster.endpoints[0].replace("tcp", "coterie")
        with Connection(f"{url}?keys={cluster.keys}") as connection:
            client = connection.connection.cluster.client
            connection.Producer().publish("body", routing_key="q")
            assert Queue("q")(connection).get(no_ack=True).payload == "body"
        client.close()


@pytest.mark.parametrize(
    ("tail", "text"), [("?lease=0", "lease"), ("?key=x", "'key'"), (";redis://", "expected a URL")]
)
def test_a_bad_url_is_refused(tail, text):
    with pytest.raises(ValueError, match=text):
        Cluster(f"coterie://127.0.0.1:1{tail}")
