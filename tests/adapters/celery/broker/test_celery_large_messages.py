"""Messages that fit no queue: their parts last as long as the message does."""

import uuid

import pytest
from kombu import Connection, Queue

import coterie
from coterie.clients.contrib.celery import large_messages
from coterie.clients.contrib.celery.broker import writes
from coterie.protocols.queue.messages import RELEASE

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


def test_a_small_message_takes_no_other_request(send, queue, monkeypatch):
    monkeypatch.setattr(queue.channel, "_large", None)
    send("x" * 700_000)
    message = queue.get(no_ack=False)
    message.ack()
    assert len(message.payload) == 700_000


def test_a_stale_ack_frees_nothing(send, queue, stored):
    send()
    first = queue.get(no_ack=False)
    leased = queue.channel._unacked._held[first.delivery_tag].message
    stored._impl._channel.submit_soon(leased._request(RELEASE))
    until(stored.qsize, "the lease has ended")
    second = queue.get(no_ack=False)
    first.ack()
    second.requeue()
    assert queue.get(no_ack=False).payload == TEXT


def test_a_worker_sweeps_until_its_connection_closes(url, send, stored, parts, monkeypatch):
    monkeypatch.setattr("coterie.clients.contrib.celery.transport.in_worker", lambda: True)
    send()
    stored.purge()
    with Connection(f"{url}?lease=1") as worker, worker.Consumer([Queue("other")]):
        thread = worker.transport.large_messages._sweeper
        until(lambda: not len(parts), "the parts are freed")
    until(lambda: not thread.is_alive(), "the thread ends")


@pytest.mark.parametrize("is_queued", [True, False])
def test_a_sender_that_never_learns_the_id_loses_and_leaks_nothing(
    send, queue, parts, sweep, monkeypatch, is_queued
):
    def put(*args, **options):
        sweep()  # The queue is empty, but the write is recent.
        if is_queued:
            put_row(*args, **options)
        raise coterie.Indeterminate("no response")

    put_row = writes.put
    monkeypatch.setattr(writes, "put", put)
    with pytest.raises(Exception, match="no response"):
        send()
    assert len(parts) == 5
    monkeypatch.setattr(large_messages, "WRITE_MAX_S", -5)
    sweep()
    assert len(parts) == (5 if is_queued else 0)


def test_a_sender_that_was_paused_for_long_does_not_confirm(send, monkeypatch):
    monkeypatch.setattr(large_messages, "WRITE_MAX_S", -5)
    with pytest.raises(Exception, match="send it again"):
        send()


def test_a_refused_message_leaves_no_parts(send, stored, parts, monkeypatch):
    stored.configure(max_length=1)
    send("small")
    with pytest.raises(coterie.Full):
        send()
    until(lambda: not len(parts), "the parts are freed")
    monkeypatch.setattr(large_messages, "LARGE_BYTES_MAX", 2 << 20)
    with pytest.raises(coterie.TooLarge, match="over 2 MiB"):
        send()
    assert not len(parts)


def test_missing_parts_make_a_dead_letter_and_an_outage_does_not(
    send, queue, stored, parts, monkeypatch
):
    def fail(*_):
        raise coterie.Unavailable("no leader")

    send()
    with monkeypatch.context() as patch:
        patch.setattr(large_messages.LargeMessages, "read", fail)
        assert queue.get(no_ack=False) is None
    until(stored.qsize, "it is back")
    assert stored.peek()[0].deliveries == 0
    parts.delete(next(parts.keys("chunk.")))
    assert queue.get(no_ack=False) is None
    assert "parts are missing" in stored.dead_letters()[0].reason
