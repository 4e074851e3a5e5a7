"""Messages that fit no queue: their parts last as long as the message does."""

import uuid

import pytest
from celery import Celery
from kombu import Connection, Queue

import coterie.clients.contrib.celery  # noqa: F401  (registers the URL scheme)

from support.processes import until

TEXT = "x" * 3_000_000


@pytest.fixture
def url(cluster):
    return f"{cluster.endpoints[0].replace('tcp', 'coterie')}/{uuid.uuid4().hex}"


@pytest.fixture
def connection(url):
    with Connection(url) as connection:
        connection.connect()
        yield connection


@pytest.fixture
def queue(connection):
    queue = Queue("q")(connection)
    queue.declare()
    return queue


@pytest.fixture
def stored(connection):
    return connection.transport.cluster.queue("q")


@pytest.fixture
def parts(connection):
    return connection.transport.cluster.cache("messages")


@pytest.fixture
def sweep(connection):
    return connection.transport.large_messages.sweep


@pytest.fixture
def send(connection, queue):
    return lambda body=TEXT, **options: connection.Producer().publish(body, "q", **options)


def test_it_survives_a_redelivery_and_a_redrive_and_is_freed_by_the_ack(
    send, queue, stored, parts, sweep
):
    send()
    for settle in ("requeue", "reject"):
        sweep()
        message = queue.get(no_ack=False)
        sweep()
        assert message.payload == TEXT
        getattr(message, settle)()
    sweep()
    assert stored.redrive() == 1
    message = queue.get(no_ack=False)
    assert message.payload == TEXT and len(parts) == 5
    message.ack()
    assert not len(parts)


def test_a_consumer_without_acks_frees_it(send, queue, parts):
    send()
    assert queue.get(no_ack=True).payload == TEXT and not len(parts)


@pytest.mark.slow
@pytest.mark.parametrize("end", ["purge", "delete", "discard", "expire", "overflow"])
def test_a_sweep_frees_it_however_it_left_a_busy_queue(send, queue, stored, parts, sweep, end):
    send(expiration=0.2 if end == "expire" else None)
    if end == "discard":
        queue.get(no_ack=False).reject()
        stored.purge(dead=True)
    elif end == "expire":
        until(lambda: stored.stats()["expired"], "it expires")
    elif end == "overflow":
        stored.configure(max_length=1, on_full="drop_oldest")
    else:
        getattr(stored, end)()
    send(TEXT + "kept")
    sweep()
    assert len(parts) == 5
    assert queue.get(no_ack=False).payload == TEXT + "kept"


def test_celerys_purge_frees_it_at_once(send, queue, parts):
    send()
    assert queue.purge() == 1 and not len(parts)


def test_a_sender_frees_what_earlier_messages_left(url, send, stored, parts):
    send()
    stored.purge()
    with Connection(url) as sender:
        sender.Producer().publish(TEXT, "q")
    assert len(parts) == 5


def test_unconfirmed_tasks_keep_their_order_and_a_large_one_its_eta(url, queue, stored):
    with Celery(broker=url, set_as_current=False) as app:
        app.conf.broker_transport_options = {"confirm_publish": False}
        for text in ("a", TEXT, "b"):
            app.send_task("t", [text], queue="q")
        app.send_task("t", [TEXT], queue="q", countdown=600)
        assert [len(queue.get(no_ack=True).payload[0][0]) for _ in range(3)] == [1, len(TEXT), 1]
    assert stored.stats()["delayed"] == 1
