"""Replies to control commands, whose queue is not in the catalog."""

import contextlib
import re
import threading
import uuid

import pytest
from celery import Celery

from coterie.clients.contrib.celery.cluster import cluster_at
from coterie.clients.contrib.celery.routing import owners, replies
from coterie.clients.core.cache.plugin import CacheClientPlugin

from support.clusters import new_cluster
from support.http_client import http_request
from support.processes import until


def app_on(cluster, query=""):
    url = f"{cluster.endpoints[0].replace('tcp', 'coterie')}/{uuid.uuid4().hex}{query}"
    return Celery(broker=url, set_as_current=False)


@contextlib.contextmanager
def worker(app, name, ping=lambda _: "pong"):
    def serve():
        while not stopping.is_set():
            with contextlib.suppress(TimeoutError):
                connection.drain_events(timeout=0.05)

    stopping = threading.Event()
    with app.connection() as connection:
        mailbox = app.control.mailbox(connection)
        mailbox.Node(name, channel=connection.default_channel, handlers={"ping": ping}).listen()
        thread = threading.Thread(target=serve)
        thread.start()
        try:
            yield connection.transport.topology
        finally:
            stopping.set()
            thread.join()


def test_a_ping_takes_at_most_seven_commits_and_leaves_nothing():
    def commits():
        text = http_request(cluster.http[0], "GET", "/metrics", headers={"Accept": "text/plain"})
        found = re.findall(r"^coterie_\w*commit_index\S* (\S+)", text.body.decode(), re.M)
        return sum(map(float, found))

    with new_cluster(1) as cluster, app_on(cluster, "?lease=600") as app, worker(app, "a") as view:
        assert app.control.ping(limit=1, timeout=30) == [{"a": "pong"}]
        before = commits()
        for _ in range(10):
            assert app.control.ping(limit=1, timeout=30) == [{"a": "pong"}]
        assert 30 <= commits() - before <= 70
        assert not view.replies.stored() and list(view.queues()) == ["a.celery.pidbox"]


def test_a_probe_opens_no_near_cache_and_the_first_task_does(cluster):
    app = app_on(cluster)
    probe = Celery(broker=app.conf.broker_url + "?lease=9", set_as_current=False)  # its own client
    with app, probe, worker(app, "a"):
        driver = cluster_at(probe.conf.broker_url).client._channel.driver
        assert probe.control.ping(limit=1, timeout=30)
        assert driver.plugin(CacheClientPlugin).cacher is None
        probe.send_task("t")
        assert driver.plugin(CacheClientPlugin).cacher is not None


def test_one_earlier_worker_brings_the_binding_back(cluster, monkeypatch):
    with app_on(cluster) as app, worker(app, "a") as view, contextlib.ExitStack() as stack:
        with monkeypatch.context() as patch:
            patch.setattr(owners, "REPLIES_BY_NAME", "")
            stack.enter_context(worker(app, "b"))
        assert len(app.control.ping(limit=2, timeout=30)) == 2
        assert any("reply" in name for name in view.queues())


def test_a_late_reply_does_not_count_for_the_next_command(cluster):
    answers, may_answer = iter(["late", "in time"]), threading.Event()
    app = app_on(cluster, "?lease=600")
    slow_worker = worker(app, "a", lambda _: may_answer.wait(30) and next(answers))
    with app, slow_worker as view, app.connection() as connection:
        mailbox = app.control.mailbox(connection)  # All its calls name the same reply queue.
        assert mailbox.multi_call("ping", timeout=0.01) == []
        may_answer.set()
        [name] = until(view.replies.stored, "the reply has its queue")
        until(cluster_at(app.conf.broker_url).queue(name).qsize, "the reply is stored")
        assert mailbox.multi_call("ping", limit=1, timeout=30) == [{"a": "in time"}]


def test_a_sweep_deletes_only_reply_queues_that_nobody_waits_for(cluster, monkeypatch):
    with app_on(cluster, "?lease=1") as app, app.connection() as connection:
        site = connection.connect() and cluster_at(app.conf.broker_url)
        view = connection.transport.topology.replies
        left, used = (view.name_of(f"{uuid.uuid4()}.reply.celery.pidbox") for _ in range(2))
        for name in (left, used, "celery.pidbox-reply.mine"):
            site.queue(name).put(b"reply")
        view.delete_if_unused(left)
        assert left in view.stored(), "its caller may be about to subscribe"
        monkeypatch.setattr(replies, "KEPT_S", 0)
        with contextlib.closing(site.queue(used).messages(auto_extend=True)) as messages:
            next(messages)
            with worker(app, "a") as topology:
                until(lambda: left not in view.stored(), "it is swept")
                until(lambda: not topology._sweeper._suspects, "the sweep has ended")
            assert view.stored() == {used}
        assert site.queue("celery.pidbox-reply.mine").qsize() == 1


def test_a_worker_may_be_named_like_a_reply_queue(cluster):
    with app_on(cluster) as app, worker(app, "a"), worker(app, "sms.reply"):
        assert len(app.control.ping(limit=2, timeout=30)) == 2


@pytest.mark.parametrize("size", [10, 3_000_000])
def test_a_reply_of_any_size_arrives_once(cluster, size):
    with app_on(cluster, "?lease=1") as app, worker(app, "a", lambda _: "x" * size):
        assert app.control.ping(timeout=3) == [{"a": "x" * size}]
        assert not len(cluster_at(app.conf.broker_url).cache("messages"))
