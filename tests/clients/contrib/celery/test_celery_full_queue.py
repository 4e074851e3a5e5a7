"""What a worker sends to a full queue follows the publish retry policy, and is then deferred."""

import contextlib
import threading
import uuid
from functools import partial

import pytest
from celery import Celery, chord, group, states
from celery.app.task import Context
from celery.app.trace import build_tracer
from kombu import Exchange, Queue
from kombu.utils import functional

import coterie
from coterie.clients.contrib.celery import deferred, retries
from coterie.clients.contrib.celery.cluster import cluster_at
from coterie.clients.contrib.celery.worker import repeating

from support.processes import until

POLICY = {"max_retries": 6, "interval_start": 0.5, "interval_step": 0, "interval_max": 0.5}


class Site:
    """Its queue "mail" is full until the fifth pause."""

    def __init__(self, cluster, monkeypatch, is_worker=True, **settings):
        url = f"{cluster.endpoints[0].replace('tcp', 'coterie')}/{uuid.uuid4().hex}"
        self.app = app = Celery(broker=url, backend=url, set_as_current=False)
        app.conf.update({"task_publish_retry_policy": POLICY} | settings)
        self.queue, self.pauses = cluster_at(url).queue, []
        self.deferred = deferred.Deferred(cluster_at(url), deferred.TASKS)
        self.queue("mail").configure(max_length=2, on_full="reject")
        self.queue("mail").put_many([b"", b""])
        monkeypatch.setattr(functional, "sleep", self.pause)

        @app.task(bind=True, shared=False, lazy=False)
        def first(task, action=None):
            if action == "fail":
                raise KeyError
            if action == "retry":
                task.retry(queue="mail", countdown=0)
            if action == "replace":
                task.replace(self.mail())

        self.first = first
        if is_worker:
            retries._retry_sends(app)

    def mail(self, **options):
        return self.app.signature("mail", queue="mail", **options)

    def pause(self, seconds):
        self.pauses.append(seconds)
        if len(self.pauses) == 5:
            self.queue("mail").purge()

    def repeat(self):
        self.deferred._repeat_ready(threading.Event(), partial(repeating._send, self.app))

    def run_first(self):
        with self.app.connection() as connection:
            message = Queue("celery")(connection).get(no_ack=True)
        args, kwargs, embedded = message.payload
        request = {**message.headers, **embedded, "delivery_info": message.delivery_info}
        build_tracer(self.first.name, self.first, app=self.app)(
            request["id"], args, kwargs, request
        )


SENDS = {
    "link": (1, lambda first, mail: first.s().set(link=mail())),
    "links": (2, lambda first, mail: first.s().set(link=[mail(), mail()])),
    "errback": (1, lambda first, mail: first.s("fail").on_error(mail())),
    "chain": (1, lambda first, mail: first.s() | mail()),
    "group": (2, lambda first, mail: first.s() | group(mail(), mail())),
    "header": (2, lambda first, mail: first.s() | chord([mail(), mail()], first.s())),
    "body": (1, lambda first, mail: chord([first.s()], mail())),
    "retry": (1, lambda first, mail: first.s("retry")),
    "replace": (1, lambda first, mail: first.s("replace")),
}


@pytest.mark.parametrize("kind", SENDS)
def test_a_worker_waits_for_room(cluster, monkeypatch, kind):
    site, (count, canvas) = Site(cluster, monkeypatch), SENDS[kind]
    monkeypatch.setattr("celery._state._tls.current_app", site.app)
    canvas(site.first, site.mail).delay()
    site.run_first()
    assert (site.pauses, site.queue("mail").qsize()) == ([0.5] * 5, count)


@pytest.mark.parametrize("kind", SENDS)
def test_a_task_that_gets_no_room_in_time_is_sent_later(cluster, monkeypatch, kind):
    site, (count, canvas) = Site(cluster, monkeypatch, task_publish_retry=False), SENDS[kind]
    monkeypatch.setattr("celery._state._tls.current_app", site.app)
    canvas(site.first, site.mail).delay()
    site.run_first()
    site.repeat()
    assert site.deferred.queue.stats()["failed"] == 1
    site.queue("mail").purge()
    until(lambda: site.repeat() or site.queue("mail").qsize() == count, "it is sent")
    assert site.deferred.queue.stats()["acked"] == count


@pytest.mark.parametrize(
    ("settings", "options", "pauses"),
    [
        ({"task_publish_retry": False}, {}, []),
        ({}, {"retry_policy": {"max_retries": 2}}, [0.5, 0.5]),
        ({"task_publish_retry": False}, {"retry": True, "retry_policy": {"max_retries": 1}}, [0.5]),
        ({"task_publish_retry_policy": {"max_retries": None}}, {}, [0.2, 0.4]),
        ({}, {"retry_policy": {"retry_errors": (coterie.Full,), "max_retries": 1}}, [0.5]),
    ],
)
def test_the_policy_limits_the_wait(cluster, monkeypatch, settings, options, pauses):
    site = Site(cluster, monkeypatch, **settings)
    site.mail(**options).delay()
    assert (site.pauses, site.deferred.queue.qsize()) == (pauses, 1)


@pytest.mark.parametrize(("is_worker", "options"), [(False, {}), (True, {"retry": False})])
def test_other_senders_get_the_refusal(cluster, monkeypatch, is_worker, options):
    site = Site(cluster, monkeypatch, is_worker)
    with pytest.raises(coterie.Full):
        site.mail(**options).delay()
    assert (site.pauses, site.deferred.queue.qsize()) == ([], 0)


@pytest.mark.parametrize("stops", [False, True])
def test_a_worker_that_cannot_defer_a_retry_waits_until_it_stops(cluster, monkeypatch, stops):
    site = Site(cluster, monkeypatch, task_publish_retry=False)
    site.deferred.queue.configure(max_length=1)
    site.deferred.queue.put(b"")
    monkeypatch.setattr(retries, "_stopping", bytes([stops]))  # as in a worker
    monkeypatch.setattr(retries.logger, "warning", lambda *_: site.queue("mail").purge())
    with pytest.raises(retries.WorkerStopping) if stops else contextlib.nullcontext():
        site.mail().delay()
    assert site.queue("mail").qsize() == (not stops)


@pytest.mark.parametrize("errors", [(), (coterie.Full,), (Exception,)])
def test_a_retry_skips_the_queues_that_had_room(cluster, monkeypatch, errors):
    queues = [Queue(name, Exchange("all", "fanout")) for name in ("audit", "mail", "sms")]
    site = Site(cluster, monkeypatch, task_queues=queues)
    site.mail(declare=queues, retry_policy={"retry_errors": errors}).delay()
    assert [site.queue(queue.name).qsize() for queue in queues] == [1, 1, 1]


@contextlib.contextmanager
def full_caches(monkeypatch):
    def refuse(*_, **__):
        raise coterie.Full("no memory")

    with monkeypatch.context() as patch:
        for write in ("add", "set", "cas", "incr"):
            patch.setattr(coterie.Cache, write, refuse)
        yield


@pytest.mark.parametrize("serializer", ["json", "pickle"])
@pytest.mark.parametrize("fails", [False, True])
def test_a_refused_result_and_its_chord_end_later(cluster, monkeypatch, fails, serializer):
    site = Site(
        cluster, monkeypatch, result_serializer=serializer, accept_content=["json", "pickle"]
    )
    monkeypatch.setattr("celery._state._tls.current_app", site.app)
    backend, result = site.app.backend, chord([site.first.s(fails and "fail")], site.first.s())()
    monkeypatch.setattr(retries, "_stopping", bytes(1))  # as in a worker
    with full_caches(monkeypatch):
        site.run_first()
    [part] = result.parent
    assert part.state == states.PENDING
    backend.deferred._repeat_ready(threading.Event(), backend.store_deferred)
    assert type(part.result) is (KeyError if fails else type(None)) and part.ready()
    assert (result.failed(), site.queue("celery").qsize()) == (fails, not fails)


def test_only_a_worker_defers_a_result_and_only_one_that_fits_a_queue(cluster, monkeypatch):
    backend = Site(cluster, monkeypatch).app.backend
    with full_caches(monkeypatch):
        with pytest.raises(coterie.Full):
            backend.mark_as_done("task", 1, Context(id="task"))
        monkeypatch.setattr(retries, "_stopping", bytes(1))  # as in a worker
        with pytest.raises(coterie.Full):
            backend.mark_as_done("task", "x" * 2**21, Context(id="task"))
    assert backend.deferred.queue.qsize() == 0


def test_a_deferred_write_that_can_never_be_stored_is_a_dead_letter(cluster, monkeypatch):
    site = Site(cluster, monkeypatch)
    site.deferred.add("mail", b"no message", coterie.Full("full"))
    site.repeat()
    assert site.deferred.queue.stats()["dead"] == 1
