"""What a worker sends to a full queue follows the publish retry policy, and is then deferred."""

import contextlib
import secrets
import threading
import uuid
from functools import partial, partialmethod
from types import SimpleNamespace

import pytest
from celery import Celery, chord, group
from celery.app.trace import build_tracer
from kombu import Exchange, Queue
from kombu.utils import functional

import coterie
from coterie.clients.contrib.celery import deferred, retries
from coterie.clients.contrib.celery.cluster import cluster_at
from coterie.clients.contrib.celery.worker import repeating

from support.processes import until

POLICY = {"max_retries": 6, "interval_start": 0.5, "interval_step": 0, "interval_max": 0.5}
ACCEPTED = {"application/json", "application/x-python-serialize"}


def add_two(task):
    task.add_to_chord(task.si())
    task.add_to_chord(task.si())


def add_lazily(task):
    for part in [task.add_to_chord(task.si(), lazy=True) for _ in range(2)]:
        part.delay()


def add_and_retry(task):
    add_two(task)
    task.retry(countdown=0)


def add_chains(task):
    for _ in range(2):
        task.add_to_chord(task.si() | task.si())


ADDERS = {add.__name__: add for add in (add_two, add_lazily, add_and_retry, add_chains)}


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
            if action in ADDERS and not task.request.retries:
                ADDERS[action](task)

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

    def sent(self):
        """Take the waiting tasks, and return their arguments."""
        with self.app.connection() as connection:
            take = partial(Queue("celery")(connection).get, no_ack=True)
            return [message.payload[0] for message in iter(take, None)]

    def take(self):
        with self.app.connection() as connection:
            return Queue("celery")(connection).get(no_ack=True, accept=ACCEPTED)

    def run_first(self):
        self.run(self.take())

    def run(self, message):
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

    def make_room_once(text, *_):
        if text.startswith("Waiting"):
            site.deferred.queue.purge()

    monkeypatch.setattr(retries, "_stopping", bytes([stops]))  # as in a worker
    monkeypatch.setattr(retries.logger, "warning", make_room_once)
    with pytest.raises(retries.WorkerStopping) if stops else contextlib.nullcontext():
        site.mail().delay()
    assert site.deferred.queue.qsize() == (not stops)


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


@pytest.fixture
def worker(cluster, monkeypatch):
    site = Site(cluster, monkeypatch, task_publish_retry=False)
    monkeypatch.setattr("celery._state._tls.current_app", site.app)
    monkeypatch.setattr(retries, "_stopping", bytes([1]))  # Any wait for room raises.
    monkeypatch.setattr(deferred, "DELAY_MAX_S", 0)
    site.first.delay()  # declares the queue
    site.sent()
    return site


@contextlib.contextmanager
def refusing(monkeypatch, word):
    """The caches refuse the keys that contain a word. Yields the function that makes room."""
    words = [word]

    def write(original, cache, key, *args, **options):
        if any(one in key for one in words):
            raise coterie.Full("no memory")
        return original(cache, key, *args, **options)

    with monkeypatch.context() as patch:
        for name in ("add", "set", "cas", "incr"):
            patch.setattr(
                coterie.Cache, name, partialmethod(partial(write, getattr(coterie.Cache, name)))
            )
        yield words.clear


@pytest.mark.parametrize(
    ("refused", "action"),
    [(key, None) for key in ("counter", "header", "size", "taskset", ".0/", "task-meta")]
    + [("added.", adder) for adder in ADDERS],
)
def test_a_worker_waits_for_room_for_each_write_of_a_chord(worker, monkeypatch, refused, action):
    mail = worker.queue("mail")
    mail.purge()
    with refusing(monkeypatch, refused) as make_room:
        monkeypatch.setattr(retries, "_wait", lambda *_: make_room())
        chord([worker.first.s(action)], worker.mail())()
        while message := worker.take():
            assert mail.qsize() == 0
            worker.run(message)
    with worker.app.connection() as connection:
        body = Queue("mail")(connection).get(no_ack=True)
    assert (body.payload[0], mail.qsize()) == ([[None] * (3 if action else 1)], 0)


def test_only_a_worker_waits_for_room(cluster, monkeypatch):
    site = Site(cluster, monkeypatch)
    with full_caches(monkeypatch), pytest.raises(coterie.Full):
        chord([site.first.s()], site.first.s(), app=site.app)()
    assert site.queue("celery").qsize() == 0


def test_a_chord_whose_end_cannot_be_marked_sends_its_body_once(worker, monkeypatch):
    result = chord([worker.first.s()], worker.first.s())()
    with refusing(monkeypatch, "finished"):
        worker.run_first()
    assert worker.sent() == [[[None]]]
    log = worker.app.backend.chord_of(result.parent.id)._log
    log.last_slot()
    log.delete("claim")  # as when it expires, while another process waits for it
    assert not log.claim(1)


@pytest.fixture
def backend_of(cluster):
    """Makes backends that share a URL. None of them connects to its broker."""
    url = f"{cluster.endpoints[0].replace('tcp', 'coterie')}/{uuid.uuid4().hex}"

    def make(broker, broker_prefix="", backend_prefix=""):
        app = Celery(broker=broker.format(site=url), backend=url, set_as_current=False)
        app.conf.broker_transport_options = {"global_keyprefix": broker_prefix}
        app.conf.result_backend_transport_options = {"global_keyprefix": backend_prefix}
        return app.backend

    return make


def test_each_site_has_its_own_queue_for_chords_under_the_documented_name(backend_of):
    brokers = ["{site}", "{site}-b", "redis://h/0", "redis://h/1", "amqp://h//", "amqp://h/1"]
    brokers += [f"redis+socket:///redis.sock?virtual_host={database}" for database in (2, 3)]
    backends = [
        backend_of(broker, broker_prefix, backend_prefix)
        for broker in brokers
        for broker_prefix in ("", "a.")
        for backend_prefix in ("", "a.")
    ]
    chords = {one.deferred_chords.queue.name for one in backends}
    results = {one.deferred_results.queue.name for one in backends}
    assert (len(chords), len(results)) == (len(backends), 2)
    start = f"{cluster_at(backends[0].url).prefix}celery.deferred."
    assert all(name.startswith(start) for name in chords | results)


@pytest.mark.parametrize(
    "brokers",
    [
        ("{site}", "{site}?lease=30", "{site};{site}"),
        ("redis://old", "redis://:secret@new:6380/0", "sentinel://a/0;sentinel://b/0"),
        ("amqp://old/shop", "pyamqp://user:secret@new:5673/shop"),
    ],
)
def test_the_queue_for_chords_outlasts_the_brokers_address(backend_of, brokers):
    assert len({backend_of(broker).deferred_chords.queue.name for broker in brokers}) == 1


def test_a_worker_polls_each_queue_of_its_tasks_backends_once(backend_of, monkeypatch):
    backends = [backend_of("{site}", backend_prefix=prefix) for prefix in ("", "a.", "a.")]
    app, polled = backends[0].app, []
    for number, backend in enumerate(backends):
        app.task(name=str(number), backend=backend, shared=False, lazy=False)(add_two)
    parent = SimpleNamespace(app=app)
    step = repeating.Repeating(parent)
    monkeypatch.setattr(step, "_run", lambda writes, _: polled.append(writes.queue.name))
    step.start(parent)
    queues = [deferred.Deferred(cluster_at(app.backend.url), deferred.TASKS)]
    for backend in backends[:2]:
        queues += [backend.deferred_results, backend.deferred_chords]
    assert sorted(polled) == sorted(one.queue.name for one in queues)


def test_a_large_task_is_deferred_in_pieces(worker, monkeypatch):
    large = secrets.token_hex(2**20)
    with full_caches(monkeypatch):
        worker.first.delay(large)
        worker.repeat()  # A further refusal must leave the pieces whole.
    worker.repeat()
    assert worker.sent() == [[large]]
    site = cluster_at(worker.app.backend.url)
    names = {queue["name"].removeprefix(site.prefix) for queue in site.client.queues()}
    assert {name for name in names if name.startswith("celery.deferred.")} == {deferred.TASKS}


@pytest.mark.parametrize(
    ("kind", "key", "count"), [("direct", "a.b", 1), ("topic", "a.b", 1), ("topic", "b.a", 0)]
)
def test_a_task_reaches_a_queue_whose_declaration_is_refused(worker, monkeypatch, kind, key, count):
    with full_caches(monkeypatch):
        worker.first.apply_async(queue=Queue("new", Exchange("x", kind), "a.*"), routing_key=key)
    assert worker.queue("new").qsize() == count


def test_a_deferred_write_that_can_never_be_stored_is_a_dead_letter(cluster, monkeypatch):
    site = Site(cluster, monkeypatch)
    site.deferred.add("mail", b"no message", coterie.Full("full"))
    site.repeat()
    assert site.deferred.queue.stats()["dead"] == 1
