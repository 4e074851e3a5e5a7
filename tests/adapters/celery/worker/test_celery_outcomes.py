"""What a queue learns of a run, with the pool's callbacks called by hand."""

import gc
import sys
import uuid

import pytest
from billiard.einfo import ExceptionInfo
from celery import Celery, states
from celery.worker import state
from celery.worker.request import Request
from kombu import Queue
from kombu.utils import json

from coterie.clients.contrib.celery.broker import late_failures, start_marks
from coterie.clients.contrib.celery.large_messages import LargeMessages
from coterie.clients.contrib.celery.worker import outcomes

from support.processes import until


class Worker:
    def __init__(self, app, connection):
        self.app, self.channel = app, connection.default_channel
        self.site = connection.transport.cluster
        self.queue = self.site.queue("celery")

    def get(self):
        return Queue("celery")(self.channel).get(no_ack=False)

    def start(self, **options):
        """Return a task's request and callbacks. Celery's ack has yet to be sent."""
        self.app.send_task("job", **options)
        request = Request(self.get(), app=self.app, on_ack=lambda *_: None)
        callbacks = {"accept_callback": request.on_accepted, "callback": request.on_success}
        callbacks["error_callback"] = request.on_failure
        outcomes.watch(request, self.channel, callbacks)
        callbacks["accept_callback"](0, 0)
        return request, callbacks


def failure():
    try:
        raise ValueError("boom")
    except ValueError:
        return 1, ExceptionInfo(sys.exc_info()), 0


@pytest.fixture
def worker(cluster):
    def job():
        pass

    url = f"{cluster.endpoints[0].replace('tcp', 'coterie')}/{uuid.uuid4().hex}"
    with Celery(broker=url, backend=url, set_as_current=False) as app, app.connection() as link:
        app.task(name="job", shared=False)(job)
        yield Worker(app, link)


def test_a_failure_that_overtakes_its_early_ack_is_reported_once(worker):
    request, callbacks = worker.start()
    callbacks["callback"](failure())
    request.message.ack()
    assert worker.get() is None  # It settles the copy.
    until(lambda: not worker.queue.stats()["leased"], "both are settled")
    assert [one.reason for one in worker.queue.dead_letters()] == ["ValueError: boom"]


def test_a_worker_of_the_latest_release_cannot_run_a_failed_tasks_copy(worker):
    worker.app.send_task("job")
    row = late_failures.failed_row(worker.queue.peek()[0].body, "ValueError: boom")
    assert "delivery_info" not in json.loads(row.body)["properties"]


def test_a_failure_pushes_no_task_out_of_a_full_queue(worker):
    worker.queue.configure(max_length=1, on_full="drop_oldest")
    request, callbacks = worker.start()
    request.message.ack()
    waiting = worker.app.send_task("job")
    callbacks["callback"](failure())
    until(worker.queue.dead_letters, "it is a dead letter")
    assert waiting.id.encode() in worker.queue.peek()[0].body


def test_a_kept_task_that_its_pool_drops_frees_its_group(worker):
    request, callbacks = worker.start(coterie_group="acme")
    request.message.ack()
    assert worker.queue.stats()["leased"] == 1
    state.task_ready(request)
    del request, callbacks
    gc.collect()
    until(lambda: worker.queue.stats()["acked"], "it is acked")


def test_the_marks_of_finished_tasks_are_deleted(worker, monkeypatch):
    monkeypatch.setattr(start_marks, "DELETED_TOGETHER", 2)
    for count in range(1, 6):
        worker.start(coterie_group="acme")[1]["callback"]((0, "", 0))
        worker.channel._settlements.wait()
        assert worker.queue.stats()["acked"] == count
    assert len(worker.site.cache("starts")) == 1


def test_a_late_retry_state_does_not_revive_a_replaced_task(worker):
    backend = worker.app.backend
    backend.mark_as_revoked("a", "replaced")
    backend.mark_as_retry("a", ValueError())
    assert backend.get_state("a") == states.REVOKED


def test_a_cancelled_large_task_keeps_its_parts_until_it_is_recorded(worker):
    sent = worker.app.send_task("job", ["x" * 2**20], countdown=60)
    worker.queue.cancel(key=sent.id)
    LargeMessages(worker.site).sweep()
    assert len(worker.site.cache("messages"))
