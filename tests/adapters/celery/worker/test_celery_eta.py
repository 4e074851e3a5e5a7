"""Listing and revoking the ETA tasks that wait in a queue."""

import itertools
import math
import random
import time
import uuid
from datetime import UTC, datetime
from types import SimpleNamespace

import kombu
import pytest
from celery import Celery
from kombu.utils import json

import coterie
from coterie.clients.contrib.celery.broker import writes
from coterie.clients.contrib.celery.worker import revocations, scheduled
from coterie.clients.queues import queue as queues

from support.processes import until


def remind(*_):
    pass


@pytest.fixture
def panel(cluster, monkeypatch):
    monkeypatch.setattr(queues, "PEEK_MAX", 2)
    url = f"{cluster.endpoints[0].replace('tcp', 'coterie')}/{uuid.uuid4().hex}"
    with Celery(broker=url, set_as_current=False) as app, app.connection() as connection:
        app.task(name="remind", shared=False)(remind)
        consumer = SimpleNamespace(task_consumer=app.amqp.TaskConsumer(connection))
        queue = connection.transport.cluster.queue("celery")
        yield SimpleNamespace(app=app, consumer=consumer, hostname="w", queue=queue)


MINUTES = itertools.count(1_000)


def send(panel, *args, name="remind", **options):
    return panel.app.send_task(name, args, **{"countdown": 60 * next(MINUTES), **options}).id


def listed(panel):
    return [task["request"]["id"] for task in scheduled._with_delayed(lambda _: [], panel)]


def revoke(panel, task_id, search=revocations.by_key):
    search(panel.queue, {task_id}, lambda reads: False)


def test_only_tasks_that_the_worker_accepts_are_listed(panel):
    ids = [send(panel) for _ in range(5)]
    send(panel, serializer="pickle")
    send(panel, name="unknown")
    panel.queue.put(b"\xff", delay=999)
    assert listed(panel) == ids


def test_a_large_task_is_listed_and_found_without_its_parts(panel):
    ids = [send(panel, "x" * size) for size in (1, 3_000_000, 1)]
    panel.consumer.task_consumer.channel._cluster.cache("messages").clear()
    assert listed(panel) == ids
    assert scheduled._with_delayed(lambda _: [], panel)[1]["request"]["args"].startswith("('xxx")
    revoke(panel, ids[1])
    assert listed(panel) == [ids[0], ids[2]]


def test_a_long_list_is_cut_with_a_warning(panel, caplog):
    ids = [send(panel, "x" * 200_000) for _ in range(4)]
    assert listed(panel) == ids[:3]
    assert "lists only 3 tasks" in caplog.text


@pytest.mark.parametrize("search", [revocations.by_key, revocations.by_reading])
def test_a_search_is_repeated_after_a_fault_and_on_request(panel, monkeypatch, request, search):
    def fail_once(*_):
        monkeypatch.setattr(queues.Queue, "cancel", cancel)
        raise coterie.Unavailable("no leader")

    cancel = queues.Queue.cancel
    monkeypatch.setattr(queues.Queue, "cancel", fail_once)
    monkeypatch.setattr(revocations, "RETRY_S", 0)
    ids = [send(panel) for _ in range(5)]
    panel.queue.put_many([b"\xff", b"[]", b'{"headers": {"id": []}}'], delay=999)
    sweeper = revocations.Sweeper(panel.consumer.task_consumer, {ids[0], ids[3]}, search)
    request.addfinalizer(sweeper.stop)
    sweeper.start()
    until(lambda: panel.queue.stats()["delayed"] == 6, "the revoked tasks are gone")
    sweeper.on_revoked([ids[4]])
    until(lambda: panel.queue.stats()["delayed"] == 5, "the next one is gone")
    assert listed(panel) == ids[1:3]


def test_a_list_is_measured_as_its_reply_is_encoded(panel):
    own = {"request": {"args": "x" * 300_000}}
    for _ in range(4):
        send(panel, [uuid.uuid4()] * 1_000)
    reply = scheduled._with_delayed(lambda _: [own], panel)
    assert [type(task["request"]["args"]) for task in reply[1:]] == [list, list, str, str]
    assert len(json.dumps(reply)) < scheduled.LISTED_BYTES_MAX


def test_arguments_that_a_reply_cannot_hold_are_listed_as_text(panel):
    panel.consumer.task_consumer.accept.add("application/x-python-serialize")
    send(panel, {1}, serializer="pickle")
    [task] = json.loads(json.dumps(scheduled._with_delayed(lambda _: [], panel)))
    assert task["request"]["args"] == "({1},)"


def test_a_list_reads_few_tasks_with_large_callbacks(panel):
    for _ in range(4):
        send(panel, link=panel.app.signature("remind", ["x" * 500_000]))
    assert len(listed(panel)) == 3


def test_a_task_is_listed_once_if_the_end_of_its_page_is_revoked(panel, monkeypatch):
    def list_then_end(queue, count, key, after):
        page = delayed(queue, count, after=after)
        queue.reschedule([one.id for one in page[-1:]], delay=0)
        return page

    delayed = queues.Queue.delayed
    monkeypatch.setattr(queues.Queue, "delayed", list_then_end)
    ids = [send(panel) for _ in range(5)]
    assert listed(panel) == ids


def test_the_soonest_tasks_of_all_queues_are_listed(panel, monkeypatch):
    monkeypatch.setattr(scheduled, "LISTED_BYTES_MAX", 8_000)
    panel.consumer.task_consumer.add_queue(panel.app.amqp.queues["other"])
    rng = random.Random(1)
    for hours in rng.sample(range(1, 41), 40):
        queue = rng.choice(["celery", "other"])
        send(panel, countdown=3600 * hours, task_id=str(hours), queue=queue)
    found = list(map(int, listed(panel)))
    assert 10 < len(found) < 40 and found == list(range(1, len(found) + 1))


def test_nothing_is_read_from_another_broker(panel):
    with panel.app.connection("memory://") as other:
        panel.consumer.task_consumer = panel.app.amqp.TaskConsumer(other)
        assert listed(panel) == []


def test_reading_a_queue_is_paced_and_followed_by_a_rest(panel):
    task_id, pauses = send(panel, "x" * 600_000), []
    sweeper = revocations.Sweeper(None, (), revocations.by_reading)
    sweeper._stopped = SimpleNamespace(wait=pauses.append)
    sweeper._sweep(panel.queue, {"other"})
    assert pauses == pytest.approx([0.4, 3.6], rel=0.03)
    assert listed(panel) == [task_id]


def test_a_task_that_is_sent_after_its_revocation_is_found(panel, monkeypatch, request):
    monkeypatch.setattr(revocations, "REPEAT_S", 0.05)
    sweeper = revocations.Sweeper(panel.consumer.task_consumer, {"late"}, revocations.by_key)
    request.addfinalizer(sweeper.stop)
    sweeper.start()
    for _ in range(2):
        send(panel, task_id="late")
        until(lambda: not listed(panel), "it is gone")


def test_a_moved_task_is_listed_at_its_new_time(panel):
    eta = datetime(2099, 1, 2, 3, 4, 5, 678_901, UTC)
    ids = [send(panel, countdown=None, eta=eta), send(panel)]
    assert panel.queue.reschedule(key=ids[1], at=eta.replace(year=2100)) == 1
    tasks = scheduled._with_delayed(lambda _: [], panel)
    assert [task["request"]["id"] for task in tasks] == ids
    assert [datetime.fromisoformat(task["eta"]) for task in tasks] == [eta, eta.replace(year=2100)]


def test_an_eta_without_a_zone_waits_in_its_queue(panel):
    send(panel, countdown=None, eta=datetime(2099, 1, 1))
    assert panel.queue.delayed()[0].due_at == datetime(2099, 1, 1, tzinfo=UTC).timestamp()


def test_an_oversized_task_hides_no_others(panel):
    ids = [send(panel, "x" * 600_000), send(panel)]
    assert listed(panel) == ids


@pytest.mark.parametrize(
    "body", [b"[" * 100_000, b'{"__type__": "decimal", "__value__": "x"}'], ids=["deep", "typed"]
)
def test_a_search_survives_any_error_of_a_decoder(body):
    assert writes.task_id_of(SimpleNamespace(body=body)) is None


def test_a_task_with_another_key_or_none_is_found_by_reading(panel):
    ids = [send(panel, coterie_key="mine"), send(panel, task_id="other", coterie_key="old")]
    panel.queue.put(json.dumps({"headers": {"id": "old", "eta": "2100"}}).encode(), delay=999)
    revoke(panel, "old")
    assert panel.queue.stats()["delayed"] == 3
    for task_id in ("old", ids[0]):
        revoke(panel, task_id, revocations.by_reading)
    assert (panel.queue.stats()["delayed"], listed(panel)) == (1, ["other"])


@pytest.mark.parametrize("confirms", [True, False])
@pytest.mark.parametrize("task_id", ["7", "é" * 200], ids=["short", "long"])
def test_a_revocation_reaches_each_task_with_that_id(panel, monkeypatch, task_id, confirms):
    panel.app.conf.broker_transport_options = {"confirm_publish": confirms}
    monkeypatch.setattr(queues.Queue, "find", None)  # A send reads nothing back.
    with panel.app.connection() as connection:
        for size, countdown in [(1, 30), (1, None), (1, 999), (3_000_000, 999)]:
            send(panel, "x" * size, task_id=task_id, countdown=countdown, connection=connection)
    assert [one.key for one in panel.queue.peek()] == [None]
    revoke(panel, task_id)
    assert (panel.queue.stats()["ready"], panel.queue.stats()["delayed"]) == (1, 0)


@pytest.mark.parametrize("years", [50, 500])
def test_a_task_waits_in_its_queue_for_up_to_a_century(panel, years):
    year_s = 366 * 86_400
    queue = kombu.Queue("celery", routing_key="celery", message_ttl=60)
    send(panel, countdown=years * year_s, queue=queue)
    [message] = panel.queue.delayed()
    assert round((message.due_at - time.time()) / year_s) == min(years, 100)


def test_a_search_is_requested_once_a_queue_has_been_added():
    sweeper, early = revocations.Sweeper(None, (), revocations.by_key), []
    sweeper._repeat_at = math.inf
    worker = SimpleNamespace(
        steps=[], add_task_queue=lambda _: early.append(sweeper._requested.is_set())
    )
    step = revocations.Revocations(worker)
    step.include(worker)
    worker.add_task_queue("on another broker")
    step._sweepers = (sweeper,)
    worker.add_task_queue("more")
    assert early == [False, False] and sweeper._requested.is_set() and not sweeper._repeat_at
