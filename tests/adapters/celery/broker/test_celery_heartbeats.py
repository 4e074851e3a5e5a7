"""Heartbeats take a topic wherever both sides can use one, and otherwise the listener's queue."""

import contextlib
import itertools
import uuid

import pytest
from celery import Celery
from kombu import Connection

from coterie.clients.contrib.celery.broker import heartbeats
from coterie.clients.contrib.celery.cluster import cluster_at

from support.clusters import new_cluster
from support.processes import coterie as command
from support.processes import until

app = Celery(set_as_current=False)


@pytest.fixture
def connection(current_cluster):
    url = ";".join(current_cluster.endpoints).replace("tcp", "coterie")
    with Connection(f"{url}/{uuid.uuid4().hex}") as connection:
        connection.connect()
        yield connection


class Monitor:
    """Consumes events as Gossip and Flower do."""

    def __init__(self, connection, no_ack=True, **options):
        self.connection, self.got = connection, []
        self.queue = app.events.Receiver(connection, queue_ttl=60, **options).queue
        self.consumer = connection.Consumer([self.queue], no_ack=no_ack, on_message=self.got.append)
        self.consumer.consume()

    def events(self, count):
        while len(self.got) < count:
            self.connection.drain_events(timeout=30)
        return [message.payload["type"] for message in self.got]

    def puts(self):
        cluster = self.connection.transport.cluster
        return cluster.queue(self.queue.name).stats()["put"]


def send(connection, *events, **fields):
    for event in events:
        app.events.Dispatcher(connection, buffer_while_offline=False).send(event, **fields)
    connection.transport.cluster.outbox.flush()


def test_only_heartbeats_are_not_stored(connection):
    flower, gossip, tasks = (
        Monitor(connection, routing_key=key) for key in ("#", "worker.#", "task.#")
    )
    events = ["worker-heartbeat"] * 3 + ["worker-offline", "task-sent"]
    send(connection, *events)
    assert (flower.events(5), gossip.events(4), tasks.events(1)) == (events, events[:4], events[4:])
    assert (flower.puts(), gossip.puts(), tasks.puts()) == (2, 1, 1)
    assert len(connection.manager.get_bindings()) == 3


def test_endless_heartbeats_do_not_starve_the_queues(connection):
    monitor = Monitor(connection)
    send(connection, "worker-heartbeat", "task-sent")
    [listener] = connection.transport.heartbeats._listeners
    until(lambda: listener._buffer, "it arrives")

    def is_delivered():
        for _ in range(heartbeats.AHEAD_MAX):
            listener._buffer.append(listener._buffer[0])
            connection.drain_events(timeout=30)
        return "task-sent" in monitor.events(1)

    until(is_delivered, "the queue has a turn", 20)


def test_sites_do_not_hear_each_other(connection):
    with connection.clone(transport_options={"global_keyprefix": "other"}) as other:
        ours, _ = Monitor(connection), Monitor(other)
        send(other, "worker-heartbeat")
        send(connection, "worker-offline")
        assert ours.events(1) == ["worker-offline"]


def test_a_queue_stores_them_for_a_consumer_that_acks_or_has_left(connection):
    acking = Monitor(connection, no_ack=False)
    left = Monitor(connection)
    with connection.clone() as other_owner:
        left.queue(other_owner).declare()
        left.consumer.cancel()
        send(connection, "worker-heartbeat")
    assert acking.events(1) and (acking.puts(), left.puts(), left.got) == (1, 1, [])


@pytest.mark.parametrize("announced", [True, False])
def test_a_worker_finds_a_listener_that_does_not_subscribe(connection, monkeypatch, announced):
    monkeypatch.setattr(heartbeats, "in_worker", lambda: True)
    monkeypatch.setattr(heartbeats, "REROUTE_S", 600)
    gossip = Monitor(connection)
    send(connection, "worker-heartbeat")
    late = Monitor(connection, no_ack=False, routing_key="worker.heartbeat")
    send(connection, "worker-heartbeat")
    if announced:
        send(connection, "worker-online")
        gossip.events(3)
    else:
        monkeypatch.setattr(heartbeats, "monotonic", lambda now=heartbeats.monotonic: now() + 600)
    send(connection, "worker-heartbeat")
    assert late.puts() == 1


def test_an_unbound_queue_gets_none(connection):
    unbound, bound = Monitor(connection), Monitor(connection)
    unbound.queue(connection).unbind_from(unbound.queue.exchange, "#")
    send(connection, "worker-heartbeat", "worker-offline")
    assert bound.events(2) and not unbound.got


def test_a_stalled_consumer_skips_the_expired_ones(connection, monkeypatch):
    monitor = Monitor(connection)
    send(connection, "worker-heartbeat", "worker-offline")
    [listener] = connection.transport.heartbeats._listeners
    until(lambda: listener._buffer, "it arrives")
    monkeypatch.setattr(heartbeats, "monotonic", lambda now=heartbeats.monotonic: now() + 60)
    assert monitor.events(1) == ["worker-offline"]


def test_a_foreign_message_is_skipped_and_a_large_heartbeat_is_stored(connection):
    monitor, transport = Monitor(connection), connection.transport
    assert transport.cluster.client.topic(transport.heartbeats._topic("celeryev")).publish(b"[]")
    send(connection, "worker-heartbeat", padding="x" * heartbeats.BODY_BYTES_MAX)
    assert monitor.events(1) == ["worker-heartbeat"] and monitor.puts() == 1


@pytest.mark.slow
def test_they_go_on_after_the_topics_leader_is_killed(whole, connection):
    monitor, transport = Monitor(connection), connection.transport
    core = transport.cluster.client._channel.driver.core
    whole.kill(whole.leader(core.group_of(transport.heartbeats._topic("celeryev"))))

    def is_heard():
        send(connection, "worker-heartbeat")
        with contextlib.suppress(TimeoutError):
            connection.drain_events(timeout=0.2)
        return monitor.got

    until(is_heard, "the subscription has returned")
    assert monitor.puts() == 0


@pytest.mark.slow
def test_users_with_and_without_the_topic_hear_each_other(tmp_path, caplog):
    users = {"none": [], "read": ["topic:shop.*:read"], "write": ["topic:shop.*:write"]}
    with new_cluster(1, keys=True) as nodes, contextlib.ExitStack() as stack:
        env = {"COTERIE_KEYS": nodes.keys, "COTERIE_ENDPOINTS": nodes.endpoints[0]}
        monitors = []
        for user, topic in users.items():
            rules = [f"--allow={r}" for r in ("cache:shop.*:write", "queue:shop.*:write", *topic)]
            added = command("user", "add", user, *rules, f"--out={user}.key", cwd=tmp_path, **env)
            assert added.returncode == 0, added.stderr
            url = f"{nodes.endpoints[0].replace('tcp', 'coterie')}/shop?keys={tmp_path}/{user}.key"
            stack.callback(cluster_at(url).client.close)
            monitors.append(Monitor(stack.enter_context(Connection(url))))
        for monitor, _ in itertools.product(monitors, range(2)):
            send(monitor.connection, "worker-heartbeat")
        assert all(monitor.events(6) for monitor in monitors)
        assert [monitor.puts() for monitor in monitors] == [6, 4, 4]
        assert caplog.text.count("stored for every listener") == 2
