"""Whatever a worker sends to a full queue follows the publish retry policy."""

import uuid

import pytest
from celery import Celery, chord, group, states
from celery.app.task import Context
from celery.app.trace import build_tracer
from kombu import Exchange, Queue
from kombu.utils import functional

import coterie
from coterie.clients.contrib.celery import retries
from coterie.clients.contrib.celery.cluster import cluster_at

POLICY = {"max_retries": 6, "interval_start": 0.5, "interval_step": 0, "interval_max": 0.5}


class Site:
    """Its queue "mail" is full until the fifth pause."""

    def __init__(self, cluster, monkeypatch, is_worker=True, **settings):
        url = f"{cluster.endpoints[0].replace('tcp', 'coterie')}/{uuid.uuid4().hex}"
        self.app = app = Celery(broker=url, backend=url, set_as_current=False)
        app.conf.update({"task_publish_retry_policy": POLICY} | settings)
        self.queue, self.pauses = cluster_at(url).queue, []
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


@pytest.mark.parametrize(
    ("settings", "options", "pauses"),
    [
        ({"is_worker": False}, {}, []),
        ({"task_publish_retry": False}, {}, []),
        ({}, {"retry": False}, []),
        ({}, {"retry_policy": {"max_retries": 2}}, [0.5, 0.5]),
        ({"task_publish_retry": False}, {"retry": True, "retry_policy": {"max_retries": 1}}, [0.5]),
        ({"task_publish_retry_policy": {"max_retries": None}}, {}, [0.2, 0.4]),
        ({}, {"retry_policy": {"retry_errors": (coterie.Full,), "max_retries": 1}}, [0.5]),
    ],
)
def test_the_policy_limits_the_wait(cluster, monkeypatch, settings, options, pauses):
    site = Site(cluster, monkeypatch, **settings)
    with pytest.raises(coterie.Full):
        site.mail(**options).delay()
    assert site.pauses == pauses


def test_a_policy_that_names_the_error_and_has_no_limit_waits_for_room(cluster, monkeypatch):
    site = Site(cluster, monkeypatch, task_publish_retry_policy=POLICY | {"max_retries": 2})
    site.mail(retry_policy={"retry_errors": (coterie.Full,), "max_retries": None}).delay()
    assert (site.pauses, site.queue("mail").qsize()) == ([0.5] * 5, 1)


@pytest.mark.parametrize("errors", [(), (coterie.Full,), (Exception,)])
def test_a_retry_skips_the_queues_that_had_room(cluster, monkeypatch, errors):
    queues = [Queue(name, Exchange("all", "fanout")) for name in ("audit", "mail", "sms")]
    site = Site(cluster, monkeypatch, task_queues=queues)
    site.mail(declare=queues, retry_policy={"retry_errors": errors}).delay()
    assert [site.queue(queue.name).qsize() for queue in queues] == [1, 1, 1]


@pytest.mark.parametrize("chord_id", [None, "chord"])
def test_a_failure_that_finds_no_room_lets_the_worker_settle_its_task(
    cluster, monkeypatch, caplog, chord_id
):
    def refuse(*_, **__):
        raise coterie.Full("no memory")

    backend = Site(cluster, monkeypatch).app.backend
    request = Context(id="task", group=chord_id, chord=chord_id and {"task": "body"}, group_index=0)
    for write in ("add", "set", "cas", "incr"):
        monkeypatch.setattr(coterie.Cache, write, refuse)
    with pytest.raises(coterie.Full):
        backend.mark_as_failure("task", KeyError(), request=request)
    monkeypatch.setattr(retries, "_stopping", bytes(1))  # as in a worker
    backend.mark_as_failure("task", KeyError(), request=request)
    assert backend.get_state("task") == states.PENDING
    assert caplog.text.count("no memory") == (2 if chord_id else 1)
