"""Celery processes of the previous release and of this checkout share a site."""

import contextlib
import json
import uuid
from concurrent.futures import ThreadPoolExecutor

import pytest
from celery import Celery, chord
from kombu import Exchange, Queue

from coterie.clients.contrib.celery.routing import catalog, topology

from support.processes import until
from support.releases import PREVIOUS, PROGRAMS, ROOT, Installation

pytestmark = [pytest.mark.slow, pytest.mark.parametrize("release", [PREVIOUS])]


@pytest.fixture
def app(cluster):
    url = f"{cluster.endpoints[0].replace('tcp', 'coterie')}/{uuid.uuid4().hex}?lease=3"
    with Celery(broker=url, set_as_current=False) as app:
        yield app


@pytest.fixture
def connection(app):
    with app.connection() as connection:
        connection.connect()
        yield connection


@pytest.fixture
def old(old_source, app, tmp_path):
    def evaluate(expression):
        print(expression, file=process.stdin, flush=True)
        line = process.stdout.readline()
        assert line, process.stderr.read()
        return json.loads(line)

    with Installation(tmp_path / "old", old_source).start(
        PROGRAMS / "kombu_shell.py", app.conf.broker_url
    ) as process:
        yield evaluate
        process.kill()


@pytest.fixture
def short_heads(monkeypatch):
    monkeypatch.setattr(catalog, "HEAD_DEFAULT_ROWS", 0)
    monkeypatch.setattr(topology, "HEAD_ROWS", 0)
    monkeypatch.setattr(catalog, "HEAD_ROWS", 0)


def test_each_side_gets_each_heartbeat_once(app, connection, old):
    got, queue = [], app.events.Receiver(connection, queue_ttl=60).queue
    with connection.Consumer([queue], no_ack=True, on_message=got.append):
        old("(queue := app.events.Receiver(connection, queue_ttl=60).queue)")
        old("connection.Consumer([queue], no_ack=True, on_message=got.append).consume()")
        app.events.Dispatcher(connection, "new").send("worker-heartbeat")
        connection.transport.cluster.outbox.flush()
        old("app.events.Dispatcher(connection, 'old').send('worker-heartbeat')")
        for _ in range(2):
            connection.drain_events(timeout=30)
            old("connection.drain_events(timeout=30)")
        assert [message.payload["hostname"] for message in got] == ["new", "old"]
        assert old("[message.payload['hostname'] for message in got]") == ["new", "old"]
        assert connection.transport.cluster.queue(queue.name).stats()["put"] == 0


def test_an_old_command_reaches_a_new_worker_on_a_large_new_site(short_heads, app, connection, old):
    app.send_task("t", queue="tenant")
    node = app.control.mailbox(connection).Node("new", channel=connection.default_channel)
    got = []
    node.listen(callback=lambda body, _: got.append(body["method"]))
    old("app.control.ping(timeout=0.1)")
    connection.drain_events(timeout=30)
    assert got == ["ping"]


def test_an_upgraded_site_shows_all_routes_and_limits_to_old_senders(short_heads, connection, old):
    old("kombu.Queue('old', kombu.Exchange('x', 'topic'), 'a.*')(connection).declare()")
    for exchange in "xy":
        Queue("new", Exchange(exchange, "topic"), "a.*", max_priority=2)(connection).declare()
        old(f"connection.Producer().publish(1, 'a.b', exchange={exchange!r}, priority=9)")
    connection.Producer().publish(1, "a.b", exchange="x", priority=9)
    stored = connection.transport.cluster.queue
    assert [message.priority for message in stored("new").peek(9)] == [2, 2, 2]
    assert stored("old").qsize() == 2
    Queue("old")(connection).delete()
    assert list(connection.transport.topology.bindings("x")) == ["new"]


def test_an_old_senders_plain_declaration_hides_no_argument(short_heads, connection, old):
    Queue("q", Exchange("q", "topic"), "a.*", message_ttl=60)(connection).declare()
    old("app.send_task('t', queue='q')")
    view = connection.transport.topology
    assert view.queue("q")["ttl"] == 60 and view.exchanges() == {"q": "topic"}
    assert view.bindings("q") == {"q": ["a.*", "q"]}


def test_an_old_sweeper_takes_only_abandoned_queues(connection, old):
    names = [f"q{n}" for n in range(topology.HEAD_QUEUES + 2)]
    for name in names:
        connection.Producer().publish(1, name, declare=[Queue(name, auto_delete=True)])
    # This one was under the connection's lease, until an old sender gave its list an expiry.
    old(f"kombu.Queue({names[-1]!r}, auto_delete=True)(sender := connection.clone()).declare()")
    old("sender.close()")
    old("kombu.Queue('old', auto_delete=True)(connection).declare()")
    view = connection.transport.topology
    view._sweeper._pause_rounds = 1_000
    with connection.clone() as gone:
        Queue("gone", expires=5)(gone).declare()
    until(lambda: not view.queue("gone"), "it is swept", 60)
    assert all(connection.transport.cluster.queue(name).qsize() for name in names)


def test_a_new_sweeper_cleans_up_after_an_old_worker(connection, old):
    Queue("new", auto_delete=True)(connection).declare()
    view = connection.transport.topology
    old("kombu.Queue('old', kombu.Exchange('x'), auto_delete=True)(connection).declare()")
    assert view.bindings("x")
    old("connection.close()")
    until(lambda: not view.queue("old"), "it is swept", 60)
    assert not view.bindings("x")


def test_a_large_new_site_shows_all_routes_to_old_senders(connection, old):
    for n in range(catalog.HEAD_ROWS + 2):
        Exchange(f"x{n}", "topic")(connection).declare()
        Queue(f"q{n}")(connection).bind_to("shared", f"a.{n}")
    Queue(f"q{n}")(connection).bind_to(f"x{n}", "a.*")
    for exchange in ("shared", f"x{n}"):
        old(f"connection.Producer().publish(1, 'a.{n}', exchange={exchange!r})")
    assert connection.transport.cluster.queue(f"q{n}").qsize() == 2


def test_an_old_senders_task_outlives_an_expiry_that_it_cannot_see(short_heads, connection, old):
    with connection.clone() as gone:
        Queue("q", expires=3)(gone).declare()
    view = connection.transport.topology
    until(lambda: view._sweeper.is_abandoned("q"), "its lease has ended")
    old("app.send_task('t', queue='q')")
    assert Queue("q", expires=3)(connection).queue_declare().message_count == 1


@pytest.mark.parametrize(
    ("auto_delete", "others", "old_arguments"),
    [
        (True, topology.HEAD_QUEUES, "auto_delete=True, expires=600"),
        (False, 0, "auto_delete=True, expires=600"),
        (False, topology.HEAD_QUEUES, "expires=3"),
    ],
)
def test_an_old_consumer_that_leaves_does_not_end_a_long_lease(
    connection, old, auto_delete, others, old_arguments
):
    view = connection.transport.topology
    view._sweeper._pause_rounds = 1_000
    with view._lock:
        for name in ["q", *map(str, range(others))]:
            Queue(name, auto_delete=auto_delete, expires=600)(connection).declare()
    until(lambda: not view._checks, "the owner knows of all its queues")
    until(lambda: view._leases["q"] in view._renew_at, "it has only its lease to renew")
    old("kombu.Queue('old', auto_delete=True)(connection).declare()")
    old(f"(c := (o := connection.clone()).Consumer([kombu.Queue('q', {old_arguments})])).consume()")
    old("c.cancel()")
    old("(t := o.transport.topology, [t._renew(q, owned[0]) for q, owned in t._owned.items()])")
    old("o.close()")
    connection.Producer().publish(1, "q")
    with connection.clone() as gone:
        Queue("gone", expires=5)(gone).declare()
    until(lambda: not view.queue("gone"), "it is swept", 60)
    assert connection.transport.cluster.queue("q").qsize() == 1


def test_an_old_sender_applies_the_arguments_of_a_large_new_site(short_heads, connection, old):
    Queue("capped", max_priority=2)(connection).declare()
    Queue("brief", message_ttl=0.01)(connection).declare()
    old("[app.send_task('t', queue=name, priority=9) for name in ('capped', 'brief')]")
    stored = connection.transport.cluster.queue
    assert [message.priority for message in stored("capped").peek(9)] == [2]
    until(lambda: stored("brief").stats()["expired"], "the task expires")


def test_an_old_worker_that_leaves_many_queues_shortens_no_lease(connection, old):
    names = [f"q{n}" for n in range(3 * topology.HEAD_QUEUES)]
    old(f"(queues := [kombu.Queue(n, auto_delete=True, expires=600) for n in {names}])")
    old("(consumer := connection.Consumer(queues)).consume()")
    view, lists = connection.transport.topology, connection.transport.cluster.cache("topology")
    view._sweeper._pause_rounds = 1_000
    for name in names:
        Queue(name, expires=600)(connection).declare()
    until(lambda: not view._checks, "the owner knows of all its queues")
    old("consumer.cancel()")
    # An old sweeper would delete a queue whose list has expired.
    ttls = [lists.ttl(f"owners/{name}") for name in names]
    assert all(ttl is None or ttl > 500 for ttl in ttls)


def test_a_command_gets_the_replies_of_an_old_worker(app, connection, old):
    old("(box := app.control.mailbox(connection))")
    old("(node := box.Node('old', channel=connection.channel(), handlers={'ping': lambda _: 1}))")
    old("node.listen()")
    with ThreadPoolExecutor() as pool:
        served = pool.submit(old, "connection.drain_events(timeout=30)")
        assert app.control.ping(limit=1, timeout=30) == [{"old": 1}]
        served.result()


def test_an_old_command_gets_the_replies_of_a_new_worker(app, connection, old):
    mailbox = app.control.mailbox(connection)
    mailbox.Node("new", channel=connection.channel(), handlers={"ping": lambda _: 1}).listen()
    with ThreadPoolExecutor() as pool:
        replies = pool.submit(old, "app.control.ping(limit=1, timeout=30)")
        connection.drain_events(timeout=30)
        assert replies.result() == [{"new": 1}]


def test_an_old_worker_gets_a_large_task(app, old):
    app.send_task("t", ["x" * 2_000_000])
    assert old("len(kombu.Queue('celery')(connection).get(no_ack=True).payload[0][0])") == 2_000_000


@pytest.mark.parametrize("leaves", ["old", "new"])
def test_no_task_is_lost_while_workers_of_both_releases_run(app, old_source, tmp_path, leaves):
    def send(numbers):
        header = [app.signature("total", [[number]]) for number in numbers]
        return chord(header, app.signature("total"), app=app).delay()

    url = app.conf.result_backend = app.conf.broker_url
    sources = {"old": old_source, "new": ROOT}
    with contextlib.ExitStack() as stack:
        workers = {}
        for name, source in sources.items():
            installation = Installation(tmp_path / name, source)
            worker = installation.start(PROGRAMS / "celery_site.py", "work", url, stderr=None)
            workers[name] = stack.enter_context(worker)
            stack.callback(worker.kill)
        with app.connection() as connection:
            stored = connection.transport.site().queue("celery")
        until(lambda: stored.stats()["consumers"] == 2, "both workers", 60)
        chords = [send(range(20)) for _ in range(10)]
        workers[leaves].terminate()
        chords += [send(range(20)) for _ in range(10)]
        assert [one.get(60) for one in chords] == [190] * 20
        assert workers[leaves].wait(60) == 0
