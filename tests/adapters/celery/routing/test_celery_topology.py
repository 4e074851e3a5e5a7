"""What declarations and temporary queues cost on a large site, and what a queue keeps."""

import json
import math
import uuid
from concurrent.futures import ThreadPoolExecutor
from unittest.mock import patch

import pytest
from celery import Celery
from kombu import Connection, Exchange, Queue, binding
from kombu.common import Broadcast

from coterie.clients.cache.cache import Cache
from coterie.clients.contrib.celery.broker import bare_names
from coterie.clients.contrib.celery.cluster import Cluster
from coterie.clients.contrib.celery.routing import catalog, owners, tables, topology
from coterie.clients.contrib.celery.routing.migration import kept_queues
from coterie.clients.queues.queue import Queue as StoredQueue
from coterie.protocols.queue.messages import DROP_OLDEST, QueueSettings
from coterie.protocols.queue.settings import Sources, all_values

from support.processes import until


@pytest.fixture
def url(cluster):
    return f"{cluster.endpoints[0].replace('tcp', 'coterie')}/{uuid.uuid4().hex}"


@pytest.fixture
def connection(url, monkeypatch):
    """Its heads are short, and the test runs its rounds."""
    monkeypatch.setattr(catalog, "HEAD_DEFAULT_ROWS", 2)
    monkeypatch.setattr(catalog, "HEAD_ROWS", 4)
    monkeypatch.setattr(topology, "HEAD_ROWS", 4)
    monkeypatch.setattr(topology.Topology, "_maintain", lambda _: None)
    monkeypatch.setattr(topology.Topology, "_next_round_at", lambda _: math.inf)
    with Connection(f"{url}?lease=600") as connection:
        connection.connect()
        yield connection


@pytest.fixture
def view(connection):
    return connection.transport.topology


@pytest.fixture
def cache(connection):
    return connection.transport.cluster.cache("topology")


@pytest.fixture
def calls(monkeypatch, cache):
    """The method and key of each use of the site's cache."""
    calls = []

    def spy(name, method):
        def call(self, key, *args, **options):
            if self.name == cache.name:
                calls.extend((name, one) for one in ([key] if isinstance(key, str) else key))
            return method(self, key, *args, **options)

        return call

    for name in ("get", "get_many", "get_with_meta", "cas", "set", "add", "touch", "delete"):
        monkeypatch.setattr(Cache, name, spy(name, getattr(Cache, name)))
    return calls


@pytest.fixture(params=[topology.HEAD_QUEUES, 0], ids=["own lease", "shared lease"])
def either_lease(request, monkeypatch):
    monkeypatch.setattr(topology, "HEAD_QUEUES", request.param)


@pytest.fixture
def small_values(monkeypatch):
    monkeypatch.setattr(tables, "HEAD_BYTES_MAX", 50)


def sweep(view):
    view._sweeper.start_over()
    view._sweeper._pause_rounds = view._sweeper._grace_s = 0
    for _ in range(2):
        view._sweeper.on_round(math.inf)


def expire_leases(connection):
    keys = [lease.key for lease in connection.transport.topology._leases.values()]
    connection.transport.cluster.cache("topology").delete_many(keys)


TENANTS = {
    "automatic": lambda name: Queue(name, Exchange(name), name),
    "one exchange": lambda name: Queue(name, Exchange("x"), name, message_ttl=600),
    "topics": lambda name: Queue(name, Exchange(f"x{name}", "topic"), "#"),
    "expiring": lambda name: Queue(name, Exchange("x", "topic"), name, expires=600),
}


@pytest.mark.parametrize("kind", TENANTS)
@pytest.mark.usefixtures("small_values")
@pytest.mark.slow
def test_full_heads_spill_what_workers_declare_together(connection, view, cache, kind):
    queues = [TENANTS[kind](f"tenant-{n}") for n in range(20)]

    def declare(queues):
        with connection.clone() as worker:
            for queue in queues:
                queue(worker).declare()

    with ThreadPoolExecutor(3) as pool:
        list(pool.map(declare, [queues, queues, queues[::-1]]))
    assert max(len(json.loads(value or b"{}")) for value in cache.values()) <= 8
    assert len(view.queues()) == len(list(connection.default_channel.list_bindings())) == 20
    for queue in queues[::5]:
        connection.Producer().publish(1, queue.name, exchange=queue.exchange.name)
        assert queue(connection).queue_declare(passive=True).message_count == 1
        queue(connection).delete()
    assert len(list(connection.default_channel.list_bindings())) == 16


@pytest.mark.usefixtures("small_values")
def test_a_deleted_exchange_keeps_no_binding_in_a_shard(connection, view):
    for prefix in "ab":
        Exchange("x")(connection).delete()
        for n in range(6):
            Queue(f"{prefix}{n}", Exchange("x"))(connection).declare()
    assert sorted(view.bindings("x")) == [f"b{n}" for n in range(6)]


@pytest.mark.parametrize("arguments", [{}, {"expires": 600}])
def test_no_value_lists_all_queues_of_a_new_site(connection, cache, arguments):
    for name in "abcdefghij":
        Queue(name, Exchange(name), name, **arguments)(connection).declare()
    assert max(len(json.loads(value or b"{}")) for value in cache.values()) <= 5


def test_a_further_worker_writes_no_declaration(connection, calls, monkeypatch):
    queues = [TENANTS["one exchange"](f"q{n}") for n in range(6)]
    connection.Consumer(queues).consume()
    calls.clear()
    monkeypatch.delattr(StoredQueue, "configure")
    with connection.clone() as worker, worker.Consumer(queues):
        assert {method for method, _ in calls} == {"get"}


def store_as_released(cache, count):
    names = [f"tenant-{n}" for n in range(count)]
    stored = {f"bindings/{name}": {name: [name]} for name in names}
    stored["exchanges"] = dict.fromkeys(names, "direct")
    stored["queues"] = dict.fromkeys(names, catalog.PLAIN)
    cache.set_many({key: json.dumps(value).encode() for key, value in stored.items()})


def test_a_ping_reads_no_other_exchange_and_leaves_nothing(url, view, cache, calls):
    store_as_released(cache, 200)
    calls.clear()
    with Celery(broker=url, set_as_current=False) as app:
        assert app.control.ping(timeout=0.01) == []
    assert len({key for _, key in calls}) < 20
    [reply_queue] = (name for name in view.queues() if "reply" in name)
    assert cache.ttl(f"owners/{reply_queue}") <= 10
    cache.delete(f"owners/{reply_queue}")
    sweep(view)
    assert not [key for _, key in calls if "tenant" in key]
    assert reply_queue not in repr(dict(cache))


def test_a_ping_does_not_rewrite_the_arguments_of_many_queues(url, connection, calls):
    for name in "abcde":
        Queue(name, message_ttl=600)(connection).declare()
    with Celery(broker=url, set_as_current=False) as app:
        for _ in range(2):  # The first opens the shards.
            calls.clear()
            assert app.control.ping(timeout=0.01) == []
    assert calls and ("cas", "queues") not in calls


def test_a_deleted_queue_does_not_wait_for_a_rare_renewal(connection, view):
    for name in "abcde":
        Queue(name, Exchange("x"), expires=60_000)(connection).declare()
    view._sweeper._pause_rounds = 9
    for _ in range(2):
        view._run_round()
    with connection.clone() as other:
        Queue("a")(other).delete()
        other.Producer().publish(1, "a")
    view._run_round()
    sweep(view)
    assert connection.transport.cluster.queue("a").qsize() == 1


def test_a_stored_list_of_all_queues_is_split(view, cache):
    store_as_released(cache, 20)
    sweep(view)
    assert len(json.loads(cache["queues"])) == 3 and len(view.queues()) == 20


def test_renewals_do_not_grow_with_a_connections_queues(connection, view, calls):
    for n in range(20):
        Queue(f"q{n}", Exchange("x"), auto_delete=n >= 2, expires=6000 * (n < 2))(
            connection
        ).declare()
    view._sweeper._pause_rounds = 9
    for _ in range(2):
        view._run_round()
    calls.clear()
    view._run_round()  # The first two have a longer lifetime, and are not due.
    assert sorted(method for method, _ in calls) == ["get"] * 2 + ["touch"] * 3


def test_a_queue_is_swept_after_its_lease_and_then_restored(either_lease, connection, view, cache):
    with connection.clone() as owner:
        Queue("tenant", Exchange("x"), "k", auto_delete=True, message_ttl=5)(owner).declare()
        owner.transport.topology._sweeper._pause_rounds = 9
        owner.transport.topology._run_round()
        sweep(view)
        assert view.bindings("x")
        expire_leases(owner)
        sweep(view)
        assert "tenant" not in repr(dict(cache))
        owner.transport.topology._run_round()
        sweep(view)
        assert view.bindings("x") == {"tenant": ["k"]} and view.queue("tenant")["ttl"] == 5


def test_a_declaration_does_not_hide_that_the_lease_had_ended(connection, view, monkeypatch):
    monkeypatch.setattr(topology, "HEAD_QUEUES", 0)
    Queue("a", auto_delete=True)(connection).declare()
    view._sweeper._pause_rounds = 9
    view._run_round()
    expire_leases(connection)
    sweep(view)
    monkeypatch.setattr(owners, "monotonic", lambda now=owners.monotonic: now() + 600)
    Queue("b", auto_delete=True)(connection).declare()
    assert list(view._ownership.in_use("ab")) == ["b"]
    view._run_round()
    assert view.queue("a")


def test_an_owner_has_time_to_renew_after_an_outage(either_lease, connection, view):
    connection.Producer().publish(1, "q", declare=[Queue("q", auto_delete=True)])
    expire_leases(connection)
    for _ in range(2):
        view._sweeper.on_round(math.inf)
    view._sweeper._confirm_at = 0
    view._run_round()
    assert connection.transport.cluster.queue("q").qsize() == 1


def test_a_queue_that_another_connection_deletes_is_restored(either_lease, connection, view):
    Queue("q", Exchange("x"), auto_delete=True)(connection).declare()
    view._sweeper._pause_rounds = 9
    view._run_round()
    with connection.clone() as other:
        Queue("q")(other).delete()
    assert not view.bindings("x")
    view._run_round()
    assert view.bindings("x")


def test_the_last_consumer_deletes_a_queue(either_lease, connection, view):
    queue = Queue("q", Exchange("x"), auto_delete=True)
    with connection.Consumer([queue]):
        with connection.clone() as other, other.Consumer([queue]):
            pass
        assert view.bindings("x")
    assert not view.bindings("x")


@pytest.mark.parametrize("end", ["cancel", "sweep", "declare"])
def test_a_later_temporary_declaration_deletes_no_consumers_queue(connection, view, end):
    stored, temporary = connection.transport.cluster.queue("q"), Queue("q", auto_delete=True)
    with connection.Consumer([Queue("q")]):
        until(lambda: stored.stats()["consumers"], "the consumer counts")
        stored.put(b"task", delay=900)
        with connection.clone() as other:
            consumer = other.Consumer([temporary])
            if end == "cancel":
                consumer.consume()
                consumer.cancel()
            expire_leases(other)
        if end == "declare":
            with connection.clone() as sender:
                temporary(sender).declare()
        sweep(view)
        assert stored.stats()["delayed"] == 1


def send_task(connection, queue, **options):
    connection.Producer().publish([], queue, **{"headers": {"task": "t"}} | options)


def test_a_queue_that_was_made_permanent_outlasts_its_earlier_owners(
    either_lease, connection, view, cache
):
    exchange = Exchange("x", "topic")
    temporary = Queue("q", exchange, "k", auto_delete=True, message_ttl=5)
    with connection.clone() as old, old.Consumer([temporary]):
        Queue("q", exchange, "k")(connection).declare()
        old.transport.topology._run_round()
    cache.delete("owners/q")
    sweep(view)
    assert view.queue("q") == catalog.PLAIN and not view._catalog.temporary.all()
    assert "q" in view.bindings("x")


def test_a_queue_that_release_0_8_marked_as_permanent_stays_so(connection, view, cache):
    with connection.clone() as old:
        Queue("q", Exchange("x"), expires=600)(old).declare()
        cache.set(kept_queues.key_of("q"), kept_queues.PERMANENT)
        expire_leases(old)
    sweep(view)
    assert view.bindings("x")
    with connection.clone() as later:
        for arguments in ({}, {"expires": 600}):
            Queue("q", Exchange("x"), **arguments)(later).queue_declare()
        expire_leases(later)
    sweep(view)
    assert not view.bindings("x")


@pytest.mark.parametrize("end", ["cancel", "sweep", "declare"])
@pytest.mark.parametrize(
    ("name", "options", "is_kept"),
    [
        ("q", {}, True),
        ("q", {"headers": {}, "reply_to": "protocol 1"}, True),
        ("q", {"headers": {"hostname": "an event", "clock": 1}}, False),
        ("bcast.q", {}, False),
    ],
)
def test_an_unused_queue_keeps_only_tasks(connection, view, name, options, is_kept, end):
    queue, stored = (
        Queue(name, Exchange("x"), auto_delete=True),
        connection.transport.cluster.queue(name),
    )
    with connection.clone() as owner:
        queue(owner).declare()
        send_task(owner, name, **options)
        if end == "cancel":
            owner.transport.topology.disown(name)
        expire_leases(owner)
    if end == "declare":
        queue(connection).declare()
    sweep(view)
    assert (stored.qsize(), bool(view.bindings("x"))) == (is_kept, end == "declare")
    stored.purge()
    expire_leases(connection)
    sweep(view)
    assert not view.queue(name) and not stored.delete()


DIRECT_AND_FANOUT = [binding(Exchange("x"), "tenant"), binding(Exchange("all", "fanout"))]


@pytest.mark.parametrize(
    ("queue", "is_kept"),
    [
        (Broadcast("all"), False),
        (Broadcast("all", queue="x", unique=True), False),
        (Broadcast("all", exchange=Exchange("x", "topic")), False),
        (Broadcast("all", queue="x"), True),
        (Queue(f"job.{uuid.uuid4()}", Exchange("x"), auto_delete=True), True),
        (Queue(f"tenant.{uuid.uuid4()}", bindings=DIRECT_AND_FANOUT, auto_delete=True), True),
    ],
    ids=["plain", "unique", "topic", "fixed name", "one job's", "also direct"],
)
def test_a_dead_workers_broadcast_queue_is_deleted_with_its_tasks(connection, view, queue, is_kept):
    with connection.clone() as owner:
        queue(owner).declare()
        send_task(owner, queue.name)
        expire_leases(owner)
    sweep(view)
    assert connection.transport.cluster.queue(queue.name).qsize() == is_kept
    assert bool(view.queue(queue.name)) == is_kept


def test_a_task_that_arrives_during_the_sweep_stays(connection, view, monkeypatch):
    with connection.clone() as owner:
        Queue("q", expires=600)(owner).declare()
        expire_leases(owner)
    monkeypatch.setattr(view._catalog, "unbind_all", lambda _: send_task(connection, "q"))
    sweep(view)
    assert connection.transport.cluster.queue("q").qsize() == 1


@pytest.mark.parametrize(
    ("role", "listed", "name", "is_written"),
    [
        ("worker", False, "celery", True),
        ("sender", False, "celery", False),
        *[(role, True, "mail", True) for role in ("worker", "sender")],
        *[(role, False, "mail", False) for role in ("worker", "sender", "another app")],
    ],
)
def test_only_a_written_declaration_removes_an_argument(
    url, connection, view, monkeypatch, role, listed, name, is_written
):
    app = Celery(broker=url, set_as_current=False)
    app.conf.task_queue_max_priority = 9
    app.conf.task_queues = [Queue(name, Exchange(name), name)] if listed else None
    if role != "another app":
        monkeypatch.setattr(bare_names, "_worker_app" if role == "worker" else "current_app", app)
    Queue(name, message_ttl=600)(connection).declare()
    if role == "worker":
        app.amqp.queues[name](connection).declare()
    else:
        app.send_task("task", queue=name, connection=connection)
    assert view.queue(name)["ttl"] == (None if is_written else 600)


def test_a_consumer_that_has_just_finished_a_message_deletes_its_queue(connection, view):
    queue = Queue("q", Exchange("x", "topic"), "k", auto_delete=True)
    with connection.Consumer([queue], callbacks=[lambda _, message: message.ack()]):
        connection.Producer().publish("before", exchange="x", routing_key="k")
        connection.drain_events(timeout=10)
    assert not view.bindings("x")


def test_an_owner_beyond_the_lists_limit_keeps_its_queue(connection, view, monkeypatch):
    monkeypatch.setattr(topology, "HEAD_QUEUES", 0)
    monkeypatch.setattr(topology, "OWNERS_MAX", 1)
    with connection.clone() as first, connection.clone() as second:
        for owner in (first, second):
            Queue("q", expires=600)(owner).declare()
        expire_leases(first)
        sweep(view)
        assert view.queue("q")


def test_a_shorter_expiry_does_not_end_a_lease_that_is_seldom_renewed(connection, cache):
    Queue("q", expires=6000)(connection).declare()
    with connection.clone() as other:
        Queue("q", expires=600)(other).declare()
        other.transport.topology._run_round()
        other.transport.topology._run_round()
    assert cache.ttl("owners/q") > 5000


LIMITS = {
    "x-message-ttl": 60_000,
    "x-expires": 90_000,
    "x-max-length": 5,
    "x-delivery-limit": 3,
    "x-max-priority": 2,
}


@pytest.mark.parametrize("by_0_8", [False, True])
@pytest.mark.parametrize("dropped", LIMITS)
def test_a_declaration_removes_the_argument_that_it_leaves_out(connection, view, dropped, by_0_8):
    def state(name):
        return dict(view.queue(name)), connection.transport.cluster.queue(name).stats()["settings"]

    if by_0_8:
        stored = connection.transport.cluster.queue("q")
        stored._impl._defaults = QueueSettings(600_000_000, 4, max_length=5, on_full=DROP_OLDEST)
        row = {"ttl": 60, "expires": None, "max_length": 5, "max_deliveries": 4, "max_priority": 2}
        view._catalog.change_queue("q", lambda _: row)
    else:
        Queue("q", queue_arguments=LIMITS)(connection).declare()
        stored = connection.transport.cluster.queue("q", max_deliveries=4)
    stored.put(b"task")
    kept = {name: value for name, value in LIMITS.items() if name != dropped}
    for name in ("q", "new"):
        with connection.clone() as later:
            Queue(name, queue_arguments=kept)(later).declare()
    assert state("q") == state("new") and stored.qsize() == 1


def test_a_queue_that_inherited_the_defaults_follows_a_new_url_and_arguments(url):
    """Release 0.8 configured a queue whenever its URL or its arguments changed."""
    cluster = Cluster(f"{url}?max_deliveries=3")
    with cluster.client, patch.object(StoredQueue, "_declare", autospec=True) as declare:
        cluster.change_settings("q", {}, {"max_length": 5})
    (queue,) = declare.call_args.args
    sources = Sources(inherited=all_values(QueueSettings(), 0))
    values = sources.declared(queue._impl._defaults.declaration).in_force()
    assert (values["max_length"], values["max_deliveries"]) == (5, 3)
