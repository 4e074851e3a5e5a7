"""The kombu transport against a real cluster."""

import contextlib
import threading
import time
import uuid
from types import SimpleNamespace

import pytest
from celery import Celery
from celery.app.amqp import Queues
from kombu import Connection, Exchange, Queue

import coterie
from coterie.clients.contrib.celery.broker import bare_names
from coterie.clients.contrib.celery.broker.arguments import MEANINGLESS
from coterie.clients.contrib.celery.clock import Origin, convert_deadlines
from coterie.clients.contrib.celery.cluster import Cluster, stored_name
from coterie.clients.runtime.threads import Waiter
from coterie.protocols.queue.messages import QueueSettings

from support.clusters import new_cluster
from support.processes import until


@pytest.fixture
def connection(cluster):
    url = ";".join(cluster.endpoints).replace("tcp", "coterie")
    with Connection(f"{url}/{uuid.uuid4().hex}") as connection:
        connection.connect()
        yield connection


@pytest.mark.parametrize(
    ("headers", "dropped"),
    [
        ({"hostname": "a"}, True),
        ({"ticket": "t", "clock": 1}, True),
        ({"clock": 1, "expires": 0}, False),
        ({"task": "t"}, False),
    ],
    ids=["event", "reply", "command", "task"],
)
def test_a_full_queue_drops_only_events_and_replies(connection, caplog, headers, dropped):
    exchange = Exchange("x", "fanout", delivery_mode=1)
    for name in "abc":
        Queue(name, exchange)(connection).declare()
    routed = connection.default_channel._lookup("x", "")
    stored = [connection.transport.cluster.queue(name) for name in routed]
    stored[1].configure(max_length=1)
    stored[1].put(b"")
    producer = connection.Producer(exchange=exchange)
    for _ in range(2):
        with contextlib.nullcontext() if dropped else pytest.raises(coterie.Full):
            producer.publish("body", headers=dict(headers))
        connection.transport.cluster.outbox.flush()
    assert [queue.qsize() for queue in stored] == [2, 1, 2]
    assert caplog.text.count("Dropping events") == dropped


def test_an_ack_is_stored_before_the_channel_closes(connection):
    connection.Producer().publish(1, routing_key="q")
    with connection.channel() as channel:
        Queue("q")(channel).get().ack()
        pending = [request for _, request, _ in channel._settlements._pending]
    assert all(request.is_done for request in pending)
    assert connection.transport.cluster.queue("q").stats()["acked"] == 1


def test_finished_acks_are_forgotten_behind_one_that_is_stuck(connection, monkeypatch):
    with connection.channel() as channel:
        settlements = channel._settlements
        stuck, done = (SimpleNamespace(is_done=done, result=None) for done in (False, True))
        settlements._pending.extend((None, one, True) for one in (stuck, done, done))
        monkeypatch.setattr(connection.transport.cluster.breaker, "cause", "a timeout")
        settlements.wait()
        assert settlements._pending.pop() == (None, stuck, True) and not settlements._pending


@pytest.mark.slow
def test_an_outage_costs_one_timeout_and_loses_nothing(monkeypatch):
    monkeypatch.setattr("coterie.clients.contrib.celery.cluster.BREAKER_OPEN_S", 3600)
    names, got, timeouts = [f"q{n}" for n in range(4)], [], []
    with new_cluster(1) as nodes:
        connection = Connection(nodes.endpoints[0].replace("tcp", "coterie") + "?lease=3600")
        tasks, replies = connection.channel(), connection.channel()
        cluster = connection.transport.cluster
        for name in names * 10:
            connection.Producer().publish(name, routing_key=name)
        tasks.Consumer([Queue(name) for name in names], on_message=got.append).consume()
        temporary = [Queue(f"reply{n}", auto_delete=True) for n in range(3)]
        replies.Consumer(temporary, on_message=got.append).consume()
        while len(got) < 40:
            connection.drain_events(timeout=30)

        def count_timeouts(waiter, *args, wait=Waiter.wait):
            began = time.monotonic()
            try:
                return wait(waiter, *args)
            finally:
                if threading.current_thread() is threading.main_thread():
                    timeouts.append(time.monotonic() - began > 4)

        nodes.kill(0)
        with monkeypatch.context() as patch:
            patch.setattr(Waiter, "wait", count_timeouts)
            for ack, reject, requeue in zip(got[:8], got[8:16], got[16:24], strict=True):
                ack.ack()
                reject.reject()
                requeue.requeue()
            with pytest.raises(coterie.Unavailable, match="was not sent"):
                connection.Producer().publish("event", routing_key="e", delivery_mode=1)
            connection.Producer().publish("dropped", "worker.heartbeat", delivery_mode=1)
            connection.close()
        assert sum(timeouts) == 1
        nodes.restart(0)

        def totals():
            stats = [cluster.queue(name).stats() for name in names]
            return [sum(one[count] for one in stats) for count in ("acked", "dead", "ready")]

        until(lambda: totals() == [8, 8, 24], "all settlements arrive")
        cluster.client.close()


@pytest.mark.parametrize("name", ["q", "é" * 126, "x" * 253, "it's \\ sha256:", "\u200b"])
def test_a_valid_name_is_stored_as_it_is(name):
    assert stored_name(name, "n.") == f"n.{name}"


@pytest.mark.parametrize("prefix", ["shop.", "café.", "n" * 190 + "."])
def test_a_hashed_name_keeps_its_namespace(prefix):
    assert stored_name("x" * 300, prefix).startswith(prefix)


def test_deadlines_stay_if_the_stopwatch_was_replaced():
    headers = {"eta": (eta := "2030-01-01T00:00:00.5+00:00")}
    convert_deadlines(headers, Origin("old", 0), Origin("new", 3600))
    assert headers == {"eta": eta}


def test_harmless_arguments_and_those_that_celery_sets_are_accepted(connection):
    arguments = dict.fromkeys(MEANINGLESS, 1) | {"x-single-active-consumer": False, "note": "a"}
    queues = Queues(max_priority=10)
    queues.add("q", queue_arguments=arguments | {"x-queue-type": "quorum", "x-max-age": None})
    queues["q"](connection).declare()
    assert list(connection.transport.topology.queues()) == ["q"]


ARGUMENTS = {
    "x-message-ttl": 60_000,
    "x-expires": 90_000,
    "x-max-priority": 2,
    "x-delivery-limit": 3,
    "x-max-length": 5,
    "x-overflow": "reject-publish",
}


def declared(connection):
    transport = connection.transport
    return transport.topology.queues()["q"], transport.cluster.queue("q").stats()["settings"]


@pytest.fixture
def bare(monkeypatch):
    """Returns the declaration that Celery makes up for a name."""
    app = Celery(broker="memory://", set_as_current=False)
    monkeypatch.setattr(bare_names, "current_app", app)
    return app.amqp.queues.__getitem__


@pytest.mark.parametrize("name", ["q", "celery"])
def test_a_declaration_that_looks_like_a_bare_name_removes_all_arguments(
    connection, monkeypatch, name
):
    monkeypatch.setattr(bare_names, "current_app", Celery(set_as_current=False))
    Queue(name, Exchange(name), name, max_length=5, message_ttl=60)(connection).declare()
    Queue(name, Exchange(name), name)(connection).declare()
    assert connection.transport.topology.queue(name)["ttl"] is None
    assert connection.transport.cluster.queue(name).stats()["settings"]["max_length"] is None


def test_a_bare_name_keeps_all_arguments(connection, bare):
    Queue("q", queue_arguments=ARGUMENTS)(connection).declare()
    before = declared(connection)
    with connection.clone() as other, other.Consumer([bare("q")]):
        assert declared(other) == before
        assert "q" in other.transport.topology._owned  # or it could be swept under this consumer


def test_an_abandoned_queue_passes_on_no_arguments(connection, bare):
    with connection.clone() as other:
        Queue("q", message_ttl=5, expires=60)(other).declare()
        upkeep = other.transport.topology._thread
    upkeep.join()  # A round that has begun would restore the owner.
    connection.transport.cluster.cache("topology").delete("owners/q")
    bare("q")(connection).declare()
    assert declared(connection)[0] == {"ttl": None, "expires": None}


@pytest.mark.parametrize("own", [{}, {"expires": 600}])
def test_a_renewal_does_not_restore_the_arguments_of_others_after_a_delete(connection, bare, own):
    topology = connection.transport.topology
    with connection.clone() as other:
        Queue("q", queue_arguments=ARGUMENTS)(other).declare()
        (Queue("q", **own) if own else bare("q"))(connection).declare()
        Queue("q")(other).delete()
    topology._renew("q", topology._owned["q"][0])
    entry, settings = declared(connection)
    assert entry == {"ttl": None, "expires": None} | own
    assert settings["max_length"] != ARGUMENTS["x-max-length"]


def test_senders_that_come_and_go_do_not_fill_the_list_of_owners(connection, bare, monkeypatch):
    monkeypatch.setattr("coterie.clients.contrib.celery.routing.topology.OWNERS_MAX", 2)
    Queue("q", expires=600)(connection).declare()
    for _ in range(3):
        with connection.clone() as sender:
            bare("q")(sender).declare()
    assert connection.transport.cluster.cache("topology").get("owners/q").count(b"true") == 2


def test_an_owners_renewal_keeps_later_arguments(connection):
    topology = connection.transport.topology
    Queue("q", auto_delete=True)(connection).declare()
    with connection.clone() as other:
        Queue("q", message_ttl=5, expires=600)(other).declare()
    topology._renew("q", topology._owned["q"][0])
    assert declared(connection)[0] == {"ttl": 5, "expires": 600}
    assert topology._owners.ttl("owners/q") > 500


@pytest.mark.parametrize(
    ("tail", "text"),
    [
        ("?lease=0", "lease"),
        ("?max_deliveries=0", "1 to"),
        ("?key=x", "'key'"),
        (";redis://", "expected a URL"),
    ],
)
def test_a_bad_url_is_refused(tail, text):
    with pytest.raises(ValueError, match=text):
        Cluster(f"coterie://127.0.0.1:1{tail}")


def test_a_stored_limit_that_stands_for_none_gives_way_to_the_default(connection):
    stored = connection.transport.cluster.queue("q")
    stored._impl._defaults = QueueSettings(max_deliveries=1_000_000)  # as releases created it
    stored.put(b"task")
    with connection.Consumer([Queue("q")]):
        assert stored.stats()["settings"]["max_deliveries"] == 20
