"""Events and `confirm_publish: False`: messages whose publishers do not wait for the commit."""

import contextlib
import subprocess
import sys
import threading
import uuid
from concurrent.futures import ThreadPoolExecutor

import pytest
from celery import Celery
from kombu import Connection, Queue
from kombu.exceptions import OperationalError
from kombu.utils import json

import coterie
from coterie.clients.contrib.celery import outbox, transport
from coterie.clients.contrib.celery.cluster import cluster_at
from coterie.clients.contrib.celery.outbox import PublishFailed

from support.breakers import wait_for_recovery
from support.clusters import new_cluster

UNCONFIRMED = {"confirm_publish": False}


def url_of(nodes):
    return f"coterie://{','.join(nodes.endpoints).replace('tcp://', '')}/{uuid.uuid4().hex}"


def open_app(url, options=UNCONFIRMED):
    return Celery(broker=url, backend=url, broker_transport_options=options, set_as_current=False)


def send(app, numbers):
    for number in numbers:
        app.send_task("t", task_id=str(number))


def take_ids(queue):
    """Empty a queue, and return its tasks' ids in the order of delivery."""
    ids = []
    while queue.qsize():
        batch = queue.get_many(1_000, timeout=30)
        ids += [int(json.loads(message.body)["headers"]["id"]) for message in batch]
        queue.ack_many(batch)
    return ids


@pytest.fixture
def url(current_cluster):
    return url_of(current_cluster)


@contextlib.contextmanager
def stalled(url):
    """Keep the tasks' queue full, so that no put returns until the block ends."""
    queue = cluster_at(url).queue("celery")
    queue.configure(max_length=1, on_full="block")
    queue.put(b"")
    try:
        yield queue
    finally:
        queue.get(timeout=30).ack()
        queue.configure(max_length=None, on_full="reject")


@pytest.mark.parametrize("how", ["default", "worker", "beat"])
def test_each_task_is_confirmed_by_default_and_in_a_worker_or_beat(url, monkeypatch, how):
    if how == "beat":
        monkeypatch.setitem(sys.modules, "celery.apps.beat", None)
    monkeypatch.setattr(transport, "in_worker", lambda: how == "worker")
    app = open_app(url, {} if how == "default" else UNCONFIRMED)
    cluster_at(url).queue("celery").configure(max_length=1)
    send(app, [0])
    with pytest.raises(coterie.Full):
        send(app, [1])


@pytest.mark.slow
def test_celerys_own_beat_counts_as_beat(url):
    program = (
        "import celery, sys; app = celery.Celery(broker=sys.argv[1]);"
        "app.conf.broker_transport = 'coterie.clients.contrib.celery.transport:Transport';"
        "app.conf.broker_transport_options = {'confirm_publish': False};"
        "transport = app.connection().ensure_connection().transport;"
        "before = transport.confirms;"
        "app.Beat; print(before, transport.confirms)"
    )
    assert subprocess.check_output([sys.executable, "-c", program, url]) == b"False True\n"


def test_a_connection_sees_its_own_tasks_and_its_close_waits_for_them(url, monkeypatch):
    put, flush, flushing = coterie.AsyncQueue._put, outbox.Outbox.flush, []

    async def put_once_awaited(*arguments):
        while not flushing:
            await outbox.sleep(0.005)
        return await put(*arguments)

    def note_flush(*arguments):
        flushing.append(True)
        flush(*arguments)
        flushing.pop()

    monkeypatch.setattr(coterie.AsyncQueue, "_put", put_once_awaited)
    monkeypatch.setattr(outbox.Outbox, "flush", note_flush)
    with Connection(url, transport_options=UNCONFIRMED) as connection:
        queue, producer = Queue("q")(connection), connection.Producer(routing_key="q")
        producer.publish(1)
        assert queue.get(no_ack=True).payload == 1
        producer.publish(2)
        assert queue.queue_declare().message_count == 1
        producer.publish(3)
        assert queue.purge() == 2
        producer.publish(4)
        queue.delete()
        producer.publish(5)
    assert cluster_at(url).queue("q").qsize() == 1


@pytest.mark.slow
@pytest.mark.parametrize(("limit", "value"), [("UNCONFIRMED_MAX", 5), ("UNCONFIRMED_BYTES_MAX", 1)])
def test_a_publisher_waits_at_the_limit(url, monkeypatch, limit, value):
    monkeypatch.setattr(outbox, limit, value)
    app = open_app(url)
    sender = threading.Thread(target=send, args=(app, [value, value + 1]))
    with stalled(url) as queue:
        send(app, range(value))
        sender.start()
        sender.join(0.5)
        assert sender.is_alive()
    sender.join()
    cluster_at(url).outbox.flush()
    assert take_ids(queue) == list(range(value + 2))


@pytest.mark.slow
def test_a_publisher_that_waits_for_room_does_not_overtake_a_failure(url, monkeypatch):
    monkeypatch.setattr(outbox, "UNCONFIRMED_MAX", 2)
    app, waiting, box = open_app(url), threading.Event(), cluster_at(url).outbox
    monkeypatch.setattr(box, "_wait", lambda ready, wait=box._wait: (waiting.set(), wait(ready)))
    with ThreadPoolExecutor(1) as pool, stalled(url) as queue:
        sending = pool.submit(send, app, range(3))
        assert waiting.wait(30)
        queue.configure(on_full="reject")
        with pytest.raises(PublishFailed) as raised:
            sending.result(30)
    assert raised.value.task_ids == ("0", "1") and take_ids(queue) == []


@pytest.mark.parametrize("call", ["publish", "get", "group", "close"])
def test_the_next_call_raises_a_refusal_once_and_names_the_tasks(url, caplog, call):
    app, cluster = open_app(url), cluster_at(url)
    connection = app.connection()
    cluster.queue("celery").configure(max_length=3)
    Queue("celery")(connection).declare()
    with cluster.outbox._lock:  # so that they share a batch, of which only a part fits
        for number in range(8):
            row = transport.make_row(json.dumps({"headers": {"id": number}}).encode())
            cluster.outbox.add(cluster.queue("celery"), outbox.Outgoing(row, str(number), False))
    cluster.outbox.flush()
    assert "5 messages" in caplog.text and take_ids(cluster.queue("celery")) == [0, 1, 2]
    calls = {
        "publish": lambda: send(app, [8]),
        "get": lambda: app.AsyncResult("7").get(30),
        "group": lambda: app.GroupResult("group", list(map(app.AsyncResult, "67"))).get(5),
        "close": connection.close,
    }
    with pytest.raises(PublishFailed, match="full") as raised:
        calls[call]()
    assert raised.value.task_ids == tuple("34567") and type(raised.value.__cause__) is coterie.Full
    connection.Producer().publish("", routing_key="celery", headers={"id": 9})
    connection.close()
    assert take_ids(cluster.queue("celery")) == [9]


@pytest.mark.slow
@pytest.mark.parametrize("fault", ["kill", "pause"])
def test_tasks_are_stored_once_and_in_order_through_a_failover(whole, url, fault):
    app, cluster = open_app(url), cluster_at(url)
    send(app, range(300))
    victim = whole.leader(cluster.queue("celery").stats()["partition"])
    send(app, range(300, 600))
    getattr(whole, fault)(victim)
    send(app, range(600, 2_500))
    cluster.outbox.flush()
    cluster.outbox.raise_failure()
    assert take_ids(cluster.queue("celery")) == list(range(2_500))


@pytest.mark.slow
def test_after_an_outage_each_task_is_stored_or_reported():
    with new_cluster(1) as nodes:
        app = open_app(url := url_of(nodes))
        cluster, sent = cluster_at(url), 50
        send(app, range(sent))
        nodes.kill(0)
        with pytest.raises(OperationalError) as raised:
            while True:
                send(app, [sent])
                sent += 1
        if raised.type is not PublishFailed:  # Routing met the outage first.
            cluster.outbox.flush()
            with pytest.raises(PublishFailed) as raised:
                send(app, [sent])
        nodes.restart(0)
        wait_for_recovery(cluster)
        stored, reported = take_ids(cluster.queue("celery")), set(map(int, raised.value.task_ids))
        assert stored == list(range(len(stored))) and {*stored, *reported} == set(range(sent))
        cluster.client.close()


PROGRAM = """
import sys
if sys.argv[2] == "gevent":
    import gevent.monkey
    gevent.monkey.patch_all()
import multiprocessing, billiard, celery
import coterie.clients.contrib.celery
from coterie.clients.contrib.celery import outbox

put, flush, flushing = coterie.AsyncQueue._put, outbox.Outbox.flush, []
async def put_once_awaited(*arguments):
    while not flushing:
        await outbox.sleep(0.005)
    return await put(*arguments)
def note_flush(*arguments):
    flushing.append(True)
    flush(*arguments)
    flushing.pop()
coterie.AsyncQueue._put, outbox.Outbox.flush = put_once_awaited, note_flush

app = celery.Celery(broker=sys.argv[1], broker_transport_options={"confirm_publish": False})
def send(first):
    for number in range(first, first + 50):
        app.send_task("t", task_id=str(number))

send(0)
if sys.argv[2] == "multiprocessing":
    child = multiprocessing.get_context("fork").Process(target=send, args=(50,))
    child.start()
    child.join()
elif sys.argv[2] == "billiard":
    pool = billiard.Pool(1)
    pool.apply(send, (50,))
    pool.close()
    pool.join()
else:
    send(50)
"""


@pytest.mark.slow
@pytest.mark.parametrize("how", ["plain", "gevent", "multiprocessing", "billiard"])
def test_a_process_stores_its_own_tasks_before_it_exits(url, how):
    done = subprocess.run(
        [sys.executable, "-c", PROGRAM, url, how], capture_output=True, timeout=90
    )
    assert (done.returncode, done.stderr) == (0, b"")
    assert sorted(take_ids(cluster_at(url).queue("celery"))) == list(range(100))


@pytest.mark.slow
def test_an_exit_handler_that_runs_after_the_clients_own_stores_its_tasks(url):
    program = PROGRAM.partition("send(0)")[0]
    program = f"import atexit; atexit.register(lambda: send(0))\n{program}"
    done = subprocess.run(
        [sys.executable, "-c", program, url, "plain"], capture_output=True, timeout=90
    )
    assert (done.returncode, done.stderr) == (0, b"")
    assert take_ids(cluster_at(url).queue("celery")) == list(range(50))


@pytest.mark.slow
def test_events_do_not_wait_and_keep_their_order(url):
    app, got = open_app(url, {}), []
    with app.connection() as connection:
        receiver = app.events.Receiver(connection, {"*": got.append}, node_id="monitor")
        receiver.queue(connection).declare()
        stored = cluster_at(url).queue(receiver.queue.name)
        stored.configure(max_length=1, on_full="block")
        with app.events.default_dispatcher() as dispatcher:
            for number in range(20):
                dispatcher.send("task-started", number=number)
        stored.configure(max_length=None, on_full="reject")
        receiver.capture(20, 30, wakeup=False)
    assert [event["number"] for event in got] == list(range(20))
