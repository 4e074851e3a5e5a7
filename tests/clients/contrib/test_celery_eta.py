"""Listing and revoking the ETA tasks that wait in a queue."""

import uuid
from types import SimpleNamespace

import pytest
from celery import Celery

import coterie
from coterie.clients.contrib.celery import eta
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


def send(panel, *args, name="remind", **options):
    return panel.app.send_task(name, args, countdown=86_400, **options).id


def listed(panel):
    return [task["request"]["id"] for task in eta._with_delayed(lambda _: [], panel)]


def test_only_tasks_that_the_worker_accepts_are_listed(panel):
    ids = [send(panel) for _ in range(5)]
    send(panel, serializer="pickle")
    send(panel, name="unknown")
    panel.queue.put(b"\xff", delay=999)
    assert listed(panel) == ids[::-1]


def test_a_long_list_is_cut_with_a_warning(panel, caplog):
    ids = [send(panel, "x" * 200_000) for _ in range(3)]
    assert listed(panel) == [ids[2], ids[1]]
    assert "lists only 2 tasks" in caplog.text


def test_a_search_is_repeated_after_a_fault_and_on_request(panel, monkeypatch, request):
    def fail_once(queue, ids):
        monkeypatch.setattr(queues.Queue, "_end_delays", end_delays)
        raise coterie.Unavailable("no leader")

    end_delays = queues.Queue._end_delays
    monkeypatch.setattr(queues.Queue, "_end_delays", fail_once)
    monkeypatch.setattr(eta, "BROADCAST_S", 0)
    monkeypatch.setattr(eta, "RETRY_S", 0)
    ids = [send(panel) for _ in range(5)]
    panel.queue.put_many([b"\xff", b"[]", b'{"headers": {"id": []}}'], delay=999)
    revoked = {ids[0], ids[3]}
    sweeper = eta.Sweeper(panel.consumer.task_consumer, revoked)
    request.addfinalizer(sweeper.stop)
    sweeper.start()
    until(lambda: panel.queue.stats()["ready"] == 2, "the revoked tasks are ready")
    revoked.add(ids[4])
    sweeper.requested.set()
    until(lambda: panel.queue.stats()["ready"] == 3, "the next one is ready")
    assert listed(panel) == [ids[2], ids[1]]
