"""Listing and revoking the ETA tasks that wait in a queue."""

import itertools
import random
import uuid
from types import SimpleNamespace

import pytest
from celery import Celery
from kombu.utils import json

import coterie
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
    rows = panel.queue.delayed(2)
    assert [revocations._is_revoked(row, {ids[1]}) for row in rows] == [False, True]


def test_a_long_list_is_cut_with_a_warning(panel, caplog):
    ids = [send(panel, "x" * 200_000) for _ in range(4)]
    assert listed(panel) == ids[:3]
    assert "lists only 3 tasks" in caplog.text


def test_a_search_is_repeated_after_a_fault_and_on_request(panel, monkeypatch, request):
    def fail_once(queue, ids, delay):
        monkeypatch.setattr(queues.Queue, "reschedule", reschedule)
        raise coterie.Unavailable("no leader")

    reschedule = queues.Queue.reschedule
    monkeypatch.setattr(queues.Queue, "reschedule", fail_once)
    monkeypatch.setattr(revocations, "BROADCAST_S", 0)
    monkeypatch.setattr(revocations, "RETRY_S", 0)
    ids = [send(panel) for _ in range(5)]
    panel.queue.put_many([b"\xff", b"[]", b'{"headers": {"id": []}}'], delay=999)
    revoked = {ids[0], ids[3]}
    sweeper = revocations.Sweeper(panel.consumer.task_consumer, revoked)
    request.addfinalizer(sweeper.stop)
    sweeper.start()
    until(lambda: panel.queue.stats()["ready"] == 2, "the revoked tasks are ready")
    revoked.add(ids[4])
    sweeper.requested.set()
    until(lambda: panel.queue.stats()["ready"] == 3, "the next one is ready")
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
    def list_then_end(queue, count, after):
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


def test_a_search_waits_for_the_broadcast_and_in_proportion_to_its_bytes(panel):
    sweeper, pauses = revocations.Sweeper(None, {send(panel, "x" * 600_000)}), []
    sweeper._stopped = SimpleNamespace(wait=pauses.append)
    sweeper._read_all(panel.queue)
    assert pauses == [revocations.BROADCAST_S, pytest.approx(0.4, abs=0.01)]


def test_an_oversized_task_hides_no_others(panel):
    ids = [send(panel, "x" * 600_000), send(panel)]
    assert listed(panel) == ids


@pytest.mark.parametrize(
    "body", [b"[" * 100_000, b'{"__type__": "decimal", "__value__": "x"}'], ids=["deep", "typed"]
)
def test_a_search_survives_any_error_of_a_decoder(body):
    assert not revocations._is_revoked(SimpleNamespace(body=body), {"id"})


@pytest.mark.parametrize("has_old_task", [False, True])
def test_a_long_queue_is_read_again_only_if_a_task_lacks_its_key(panel, monkeypatch, has_old_task):
    monkeypatch.setattr(revocations, "BROADCAST_S", 0)
    monkeypatch.setattr(revocations, "SHORT_QUEUE", 2)
    ids, revoked = [send(panel) for _ in range(3)], set()
    if has_old_task:
        panel.queue.put(b'{"headers": {"id": "old"}}', delay=999)
    sweeper = revocations.Sweeper(None, revoked)
    sweeper._sweep(panel.queue, [])
    if not has_old_task:
        monkeypatch.setattr(queues.Queue, "delayed", None)
    revoked |= {ids[1], "old"}
    sweeper._sweep(panel.queue, list(revoked))
    assert panel.queue.stats()["ready"] == 1 + has_old_task


def test_a_key_swallows_no_task_with_the_same_id(panel):
    for size in (1, 1, 3_000_000):
        send(panel, "x" * size, task_id="same")
    assert listed(panel) == ["same"] * 3
    assert [one.key for one in panel.queue.delayed(2)] == ["same", None]


def test_a_search_is_requested_once_a_queue_has_been_added():
    sweeper, early = revocations.Sweeper(None, ()), []
    worker = SimpleNamespace(
        steps=[], add_task_queue=lambda _: early.append(sweeper.requested.is_set())
    )
    step = revocations.Revocations(worker)
    step.include(worker)
    worker.add_task_queue("on another broker")
    step.obj = sweeper
    worker.add_task_queue("more")
    assert early == [False, False] and sweeper.requested.is_set()
