"""The kombu transport against a real cluster."""

import contextlib
import time
import uuid
from datetime import UTC, datetime, timedelta
from types import SimpleNamespace

import pytest
from kombu import Connection, Exchange, Queue

import coterie

from support.clusters import new_cluster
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


def test_priorities_prefetch_limits_and_settlements_are_honoured(connection):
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


@pytest.mark.parametrize(
    ("stored", "option", "limit"),
    [(None, "", 20), (None, "max_deliveries=5", 5), (7, "", 7), (7, "max_deliveries=20", 7)],
)
def test_a_consumer_applies_the_delivery_limit(cluster, client, name, stored, option, limit):
    if stored:
        client.queue(name).configure(max_deliveries=stored)
    with (
        Connection(f"{cluster.endpoints[0].replace('tcp', 'coterie')}?{option}") as connection,
        connection.Consumer([Queue(name)]),
    ):
        assert client.queue(name).stats()["settings"]["max_deliveries"] == limit


def test_a_consumer_that_stops_uses_up_no_delivery(connection):
    stored, got = connection.transport.cluster.queue("q"), []
    stored.configure(max_deliveries=1)
    connection.Producer().publish("body", routing_key="q")
    for count in (1, 2, 3):
        with connection.channel() as channel, channel.Consumer([Queue("q")], on_message=got.append):
            while len(got) < count:
                connection.drain_events(timeout=30)
    until(stored.qsize, "it is released")
    assert [message.deliveries for message in stored.peek()] == [0]


def test_a_publisher_learns_which_queue_fills_the_disk():
    with new_cluster(1, env={"COTERIE_QUEUE_DISK_BYTES": "8MiB"}) as nodes:
        with Connection(nodes.endpoints[0].replace("tcp", "coterie")) as connection:
            producer, client = connection.Producer(), connection.connection.cluster.client

            def is_refused():
                try:
                    producer.publish("x" * 500_000, routing_key="backlog")
                except coterie.Full as error:
                    assert "queue_disk_bytes" in str(error) and "max_length" not in str(error)
                    return "queue 'backlog' holds" in str(error)
                return False

            until(is_refused, "the disk limit is reached", 60)
            producer.publish("body", routing_key="short")
        client.close()


@pytest.mark.parametrize(
    "name",
    ["x" * 300, "é" * 200, "a\nb\0", "\ud800", ".", "q" * 222],
    ids=lambda name: ascii(name)[:9],
)
def test_any_name_works(connection, name):
    queues = [Queue(name + end, Exchange(name), name + end, auto_delete=True) for end in ("", "2")]
    got = []
    with connection.Consumer(queues[:1], on_message=got.append):
        queues[1](connection).declare()
        for queue in reversed(queues):
            connection.Producer().publish([queue.name], exchange=name, routing_key=queue.name)
        connection.drain_events(timeout=10)
        assert [message.payload for message in got] == [[name]]
    assert queues[1](connection).get().payload == [name + "2"]


def test_a_message_without_a_route_is_dropped(connection):
    connection.Producer().publish("body")
    cluster = connection.transport.cluster
    assert not [q for q in cluster.client.queues() if q["name"].startswith(cluster.prefix)]


@pytest.mark.parametrize("skew", [-3600, 0, 3600])
def test_deadlines_move_from_the_publishers_clock_to_the_consumers(connection, monkeypatch, skew):
    clock, stopwatch = (
        "coterie.clients.contrib.celery.clock",
        connection.transport.cluster.stopwatch,
    )
    monkeypatch.setattr(f"{clock}.TOLERANCE_S", 60)
    assert stopwatch.origin()  # read before the step
    now = datetime.now(UTC).replace(microsecond=1) - timedelta(hours=2)
    calendar = now.replace(microsecond=0).isoformat()
    with monkeypatch.context() as patch:
        wrong = SimpleNamespace(time=lambda: time.time() + skew)
        patch.setattr(f"{clock}.time", wrong)
        for at in ((now + timedelta(seconds=skew)).isoformat(), calendar):
            headers = {"task": "t", "eta": at, "expires": at}
            connection.Producer().publish(1, routing_key="q", headers=headers)
    moved, kept = (Queue("q")(connection).get().headers for _ in range(2))
    for name in ("eta", "expires"):
        assert abs(datetime.fromisoformat(moved[name]) - now) <= timedelta(seconds=abs(skew) / 60)
        assert kept[name] == calendar


def test_a_burst_of_short_countdowns_waits_in_the_queue(connection):
    for _ in range(3):
        eta = (datetime.now(UTC) + timedelta(seconds=5)).isoformat()
        with connection.clone() as sender:
            sender.Producer().publish(1, routing_key="q", headers={"task": "t", "eta": eta})
    assert connection.transport.cluster.queue("q").stats()["delayed"] == 3


def test_messages_expire(connection):
    producer, queue = connection.Producer(), connection.transport.cluster.queue
    producer.publish(1, routing_key="a", declare=[Queue("a", message_ttl=0.05)])
    producer.publish(1, routing_key="b", expiration=0.05)
    producer.publish(1, routing_key="b")
    until(lambda: (queue("a").qsize(), queue("b").qsize()) == (0, 1), "two expire")


@pytest.mark.parametrize(
    "arguments",
    [
        {"x-dead-letter-exchange": ""},
        {"x-dead-letter-routing-key": "work"},
        {"x-dead-letter-strategy": "at-least-once"},
        {"x-max-length-bytes": 1_000},
        {"x-max-length": 0},
        {"x-overflow": "reject-publish-dlx"},
        {"x-single-active-consumer": True},
        {"x-queue-type": "stream"},
        {"x-message-deduplication": True},
        {"x-message-ttl": "5"},
        {"x-message-ttl": 0},
        {"x-message-ttl": 2**40},
        {"x-expires": -1},
    ],
    ids=min,
)
def test_a_queue_argument_is_refused_by_name_before_anything_is_declared(connection, arguments):
    with pytest.raises(ValueError, match=f"{min(arguments)} of the queue 'q'"):
        Queue("q", queue_arguments=arguments)(connection).declare()
    assert not connection.transport.topology.queues()


def test_an_alternate_exchange_is_refused(connection):
    with pytest.raises(ValueError, match="alternate-exchange"):
        Exchange("x", arguments={"alternate-exchange": "y"})(connection).declare()


def payloads(queue):
    return [message.payload for message in iter(lambda: queue.get(no_ack=True), None)]


@pytest.mark.parametrize(
    ("overflow", "kept"), [(None, [1, 2]), ("drop-head", [1, 2]), ("reject-publish", [0, 1])]
)
def test_a_queue_keeps_its_max_length(connection, overflow, kept):
    queue = Queue("q", max_length=2, queue_arguments={"x-overflow": overflow})(connection)
    queue.declare()
    with contextlib.nullcontext() if 2 in kept else pytest.raises(coterie.Full):
        for number in range(3):
            connection.Producer().publish(number, routing_key="q")
    assert payloads(queue) == kept


def test_priorities_over_the_queues_maximum_are_equal(connection):
    queue = Queue("q", max_priority=2)(connection)
    queue.declare()
    with connection.clone() as other:
        for priority in (1, 2, 9):
            other.Producer().publish(priority, routing_key="q", priority=priority)
    assert payloads(queue) == [2, 9, 1]


@pytest.mark.parametrize(("returns", "deliveries"), [(0, 1), (2, 3), (-1, 10**9)])
def test_a_declared_delivery_limit_outranks_the_urls(cluster, client, name, returns, deliveries):
    queue = Queue(name, queue_arguments={"x-delivery-limit": returns})
    url = f"{cluster.endpoints[0].replace('tcp', 'coterie')}?max_deliveries=7"
    with Connection(url) as connection:
        queue(connection).declare()
        assert client.queue(name).stats()["settings"]["max_deliveries"] == deliveries
        with connection.Consumer([queue]):
            assert client.queue(name).stats()["settings"]["max_deliveries"] == deliveries


def declared(connection):
    transport = connection.transport
    return transport.topology.queues()["q"], transport.cluster.queue("q").stats()["settings"]


@pytest.mark.parametrize("auto_delete", [False, True])
def test_an_argument_can_be_changed_and_ends_with_its_queue(connection, auto_delete):
    for ttl, stored in [(5, 5), (None, None), (7, 7)]:
        Queue("q", message_ttl=ttl, auto_delete=auto_delete)(connection).declare()
        assert declared(connection)[0]["ttl"] == stored
    Queue("q")(connection).delete()
    Queue("q")(connection).declare()
    assert declared(connection)[0] == {"ttl": None, "expires": None}


@pytest.mark.parametrize("kind", ["topic", "fanout"])
def test_a_plain_declaration_changes_an_exchanges_type_only_for_its_connection(connection, kind):
    queue = Queue("q", Exchange("x", kind), "a.*")(connection)
    queue.declare()
    with connection.clone() as plain, connection.clone() as other:
        Exchange("x")(plain).declare()
        for number, sender in enumerate([connection, plain, other]):
            sender.Producer().publish(number, exchange="x", routing_key="a.b")
    assert payloads(queue) == [0, 2]


def test_another_connection_lists_the_bindings(connection):
    Queue("q", Exchange("x", "topic"), "a.*")(connection).declare()
    with connection.clone() as other:
        other.connect()
        assert other.manager.get_bindings() == [
            {"destination": "q", "source": "x", "routing_key": "a.*"}
        ]


def test_a_foreign_message_becomes_a_dead_letter(connection):
    stored = connection.transport.cluster.queue("q")
    stored.put(b"\xff")
    with connection.SimpleQueue("q") as queue:
        queue.put("good")
        assert queue.get(timeout=10).payload == "good"
    assert [letter.body for letter in stored.dead_letters()] == [b"\xff"]


def test_a_url_can_name_a_key_file():
    with new_cluster(1, keys=True) as cluster:
        url = cluster.endpoints[0].replace("tcp", "coterie")
        with Connection(f"{url}?keys={cluster.keys}") as connection:
            client = connection.connection.cluster.client
            connection.Producer().publish("body", routing_key="q")
            assert Queue("q")(connection).get(no_ack=True).payload == "body"
        client.close()


@pytest.mark.parametrize(
    ("options", "text"),
    [
        ({"transport_options": {"global_key_prefix": "shop"}}, "write global_keyprefix"),
        ({"transport_options": {"PRIORITY_STEPS": [0, 9]}}, "write priority_steps"),
        ({"transport_options": {"global_keyprefix": "${SITE}"}}, "placeholder"),
        ({"transport_options": {"max_deliveries": 1}}, "in the coterie:// URL"),
        ({"virtual_host": "shop"}, "namespace"),
    ],
)
def test_a_setting_that_would_have_no_effect_is_refused(connection, options, text):
    with pytest.raises(ValueError, match=text):
        Connection(connection.hostname, **options).connect()


def test_a_conditional_deletion_spares_a_queue_that_is_in_use(connection):
    queue, stored = Queue("q")(connection), connection.transport.cluster.queue("q")
    stored.put(b"later", delay=900)
    queue.delete(if_empty=True)
    with connection.clone() as other, other.Consumer([Queue("q")]):
        until(lambda: stored.stats()["consumers"], "the consumer counts")
        queue.delete(if_unused=True)
    assert stored.purge() == 1
    queue.delete(if_empty=True)
    assert not stored.delete()
