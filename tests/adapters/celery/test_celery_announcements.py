"""A result's `get()` is woken through a topic, and finds the result without one too."""

import uuid
from concurrent.futures import ThreadPoolExecutor
from types import SimpleNamespace

import pytest
from celery import Celery
from celery.app.task import Context
from celery.exceptions import TimeoutError

from coterie.clients.contrib.celery import announcements, backend
from coterie.clients.contrib.celery.cluster import cluster_at
from coterie.clients.core.topics.plugin import TopicClientPlugin
from coterie.clients.core.topics.records import PublishRequest, SubscribeRequest

from support.clusters import new_cluster
from support.processes import coterie as command
from support.processes import until
from support.results import result_after_reads


@pytest.fixture
def app(current_cluster):
    hosts = ",".join(current_cluster.endpoints).replace("tcp://", "")
    return Celery(backend=f"coterie://{hosts}/{uuid.uuid4().hex}", set_as_current=False)


@pytest.fixture
def requests(monkeypatch):
    """The types of this process's requests about topics."""
    asked, submit = [], TopicClientPlugin.submit

    def note(plugin, call, now):
        asked.append(type(call))
        submit(plugin, call, now)

    monkeypatch.setattr(TopicClientPlugin, "submit", note)
    return asked


def topic_of(app):
    return cluster_at(app.backend.url).client.topic(app.backend._topic("a"))


@pytest.mark.parametrize("reads", [1, 2], ids=["before the subscription", "after it"])
@pytest.mark.parametrize("state", ["SUCCESS", "FAILURE", "REVOKED"])
def test_a_caller_is_woken_and_then_unsubscribes(app, monkeypatch, reads, state):
    monkeypatch.setattr(backend, "POLL_S", 3600)
    assert result_after_reads(app, reads, state) == state
    until(lambda: topic_of(app).publish(b"") == 0, "the subscription ends")


def test_a_short_tasks_result_is_found_without_a_subscription(app, monkeypatch, requests):
    monkeypatch.setattr(backend, "POLL_S", 3600)
    assert result_after_reads(app, 0) == "SUCCESS"
    assert SubscribeRequest not in requests


def test_a_caller_that_times_out_unsubscribes(app, monkeypatch):
    monkeypatch.setattr(announcements, "FIRST_PAUSES_S", ())
    with pytest.raises(TimeoutError):
        app.AsyncResult("a").get(0.1)
    until(lambda: topic_of(app).publish(b"") == 0, "the subscription ends")


def test_a_result_is_found_without_its_announcement(app, monkeypatch):
    monkeypatch.setattr(cluster_at(app.backend.url).announcements, "announce", lambda *_: None)
    assert result_after_reads(app, 3) == "SUCCESS"


def test_tasks_that_nobody_waits_for_are_announced_only_as_a_probe(app, monkeypatch):
    monkeypatch.setattr(announcements, "PROBE_S", 3600)
    audience = cluster_at(app.backend.url).announcements._audience_of("bulk")

    def finish(task_name, number):
        app.backend.forget("a")
        app.backend.store_result("a", number, "SUCCESS", request=Context(task=task_name))

    for number in range(announcements.UNHEARD_MAX):
        finish("bulk", number)
    until(lambda: audience.unheard == announcements.UNHEARD_MAX, "none is heard")
    with topic_of(app).subscribe() as heard:
        finish("bulk", 0)
        finish("other", 0)
        topic_of(app).publish(b"end")
        assert [heard.get(timeout=30).body for _ in range(2)] == [b"", b"end"]
        audience.announced_at -= 3600
        finish("bulk", 0)
        until(lambda: audience.unheard == 0, "the probe is heard")


@pytest.mark.slow
def test_a_result_is_found_when_its_topics_leader_is_killed(whole, app):
    topic = topic_of(app)
    with ThreadPoolExecutor(1) as pool:
        result = pool.submit(app.AsyncResult("a").get, 60)
        until(lambda: topic.publish(b""), "the caller subscribes")
        whole.kill(whole.leader(topic._channel.driver.core.group_of(topic.name)))
        app.backend.mark_as_done("a", 7)
        assert result.result() == 7


@pytest.mark.slow
@pytest.mark.parametrize("rule", ["topic:shop.*:write", "topic:shop.*:read", "queue:shop.*:write"])
def test_a_user_needs_no_rule_for_the_topic(tmp_path, monkeypatch, caplog, requests, rule):
    caplog.set_level("INFO", "coterie.celery")
    with new_cluster(1, keys=True) as nodes:
        env = {"COTERIE_KEYS": nodes.keys, "COTERIE_ENDPOINTS": nodes.endpoints[0]}
        rules = ["--allow=cache:shop.*:write", f"--allow={rule}"]
        added = command("user", "add", "web", *rules, "--out=web.key", cwd=tmp_path, **env)
        assert added.returncode == 0, added.stderr
        url = f"{nodes.endpoints[0].replace('tcp', 'coterie')}/shop?keys={tmp_path}/web.key"
        app, cluster = Celery(backend=url, set_as_current=False), cluster_at(url)
        if rule == "topic:shop.*:write":
            monkeypatch.setattr(backend, "POLL_S", 3600)
            assert result_after_reads(app, 2) == "SUCCESS"
        else:
            assert result_after_reads(app, 3) == "SUCCESS"
            until(lambda: "only by polling" in caplog.text, "the refusal is logged")
            requests.clear()
            assert result_after_reads(app, 3) == "SUCCESS"
            assert not {PublishRequest, SubscribeRequest} & set(requests)
        cluster.client.close()


def test_probes_become_rare_in_a_process_with_a_task_a_second(monkeypatch):
    sent = []

    def submit_soon(request):
        sent.append(announcements.monotonic())
        request.result = 0
        request.done(request)

    announcer = announcements.Announcements(SimpleNamespace(submit_soon=submit_soon))
    for now in range(40):
        monkeypatch.setattr(announcements, "monotonic", lambda now=now: now)
        announcer.announce("topic", "bulk")
    assert sent == [*range(12), 13, 17, 25, 33]
