"""`global_keyprefix` separates sites, and strands nothing that was stored while it was ignored."""

import contextlib
import subprocess
import sys
import threading
import uuid
from types import SimpleNamespace
from unittest.mock import Mock

import pytest
from celery import Celery
from celery.app.task import Context
from kombu import Exchange, Queue

from coterie.clients.contrib.celery import transport
from coterie.clients.contrib.celery.beat import Scheduler
from coterie.clients.contrib.celery.cluster import cluster_at
from coterie.clients.contrib.celery.migration.unprefixed import Mover

from support.clusters import new_cluster
from support.processes import until


@pytest.fixture
def sites(cluster):
    url = f"{cluster.endpoints[0].replace('tcp', 'coterie')}/{uuid.uuid4().hex}"
    with contextlib.ExitStack() as stack:

        def open_site(prefix, **options):
            app = stack.enter_context(Celery(broker=url, backend=url, set_as_current=False))
            app.conf.broker_transport_options = {"global_keyprefix": prefix, **options}
            app.conf.result_backend_transport_options = {"global_keyprefix": prefix}
            app.link = stack.enter_context(app.connection())
            return app

        yield SimpleNamespace(open=open_site, unprefixed=cluster_at(url).queue("celery"))


def send_as_released(sites, name, **options):
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(transport, "MARK", "unmarked")
        sites.open("").send_task(name, **options)


def take(app):
    message = app.link.default_channel.basic_get("celery", no_ack=True)
    return message and message.headers["task"]


@pytest.mark.parametrize("prefix", ["live:", ""])
def test_sites_share_no_task_binding_or_command(sites, prefix):
    live = sites.open(prefix)
    staging = sites.open("staging:", adopt_unprefixed=True)
    mailboxes = []
    for app in (live, staging):
        mailboxes.append(app.control.mailbox.get_queue("worker")(app.link))
        mailboxes[-1].declare()
    Queue("q", Exchange("x", "topic"), "#")(live.link).declare()
    live.send_task("charge")
    live.control.revoke("id")
    staging.link.Producer().publish("body", exchange="x", routing_key="k")
    assert [take(staging), take(live)] == [None, "charge"]
    assert [mailbox.purge() for mailbox in mailboxes] == [1, 0]
    assert [Queue("q")(app.link).purge() for app in (live, staging)] == [0, 0]


def test_sites_share_no_result_or_chord(sites):
    apps = [sites.open("live:"), sites.open("staging:")]
    for app in apps:
        app.backend.apply_chord(("g", [app.AsyncResult(part) for part in "ab"]), None)
    for app, part in [(apps[0], "a"), (apps[1], "b"), (apps[0], "b")]:
        assert take(app) is None
        app.backend.mark_as_done(part, 1, Context(id=part, group="g", chord=app.signature("body")))
    assert [app.AsyncResult("a").state for app in apps] == ["SUCCESS", "PENDING"]
    assert [take(app) for app in apps] == ["body", None]


def test_results_keep_the_keys_that_the_releases_gave_them(sites):
    app = sites.open("live:")
    app.backend.mark_as_done("a", 1)
    [key] = cluster_at(app.backend.url).result_cache("results")
    assert key in ("live:celery-task-meta-a", "live:_celery-task-meta-a")  # by Celery's version


def test_each_site_elects_a_beat_that_continues_the_unprefixed_schedule(sites):
    schedulers = []
    for prefix in ("live:", "staging:"):
        app = sites.open(prefix)
        app.conf.beat_schedule = {"x": {"task": "daily", "schedule": 86_400}}
        runs = cluster_at(app.conf.broker_url).cache("beat", codec="json")
        runs["x"] = ["2020-01-01T00:00:00+00:00", 7]
        schedulers.append(scheduler := Scheduler(app))
        scheduler.tick()
        assert (take(app), scheduler.schedule["x"].total_run_count) == ("daily", 8)
    for scheduler in schedulers:
        scheduler.close()


def test_one_thread_moves_the_tasks_of_all_queues(sites):
    def movers():
        return sum(thread.name == "coterie-unprefixed" for thread in threading.enumerate())

    for name in "abcd":
        send_as_released(sites, name, queue=name)
    live, got = sites.open("live:"), []
    until(lambda: not movers(), "those of other tests have ended")
    with live.link.Consumer(list(map(Queue, "abcd")), on_message=got.append, no_ack=True):
        while len(got) < 4:
            live.link.drain_events(timeout=30)
        assert movers() == 1
    until(lambda: not movers(), "it ends with its consumers")


@pytest.mark.parametrize("trouble", ["full", "malformed"])
def test_one_queue_does_not_stop_the_moves_of_the_others(sites, trouble):
    if trouble == "malformed":
        sites.unprefixed.put(b'{"properties": null, "headers": null}')
    for name in ["celery"] * 4 + ["other"]:
        send_as_released(sites, name, queue=name)
    link = sites.open("live:").link
    first = Queue("celery", max_length=1, queue_arguments={"x-overflow": "reject-publish"})
    with link.Consumer([first, Queue("other")], prefetch_count=1):
        until(lambda: link.transport.cluster.queue("other").stats()["put"], "it is moved", 20)


def test_a_worker_gets_the_tasks_of_an_earlier_release_with_their_etas(sites):
    send_as_released(sites, "later", countdown=1)
    send_as_released(sites, "now")
    live = sites.open("live:")
    got = []
    with live.link.Consumer([Queue("celery")], on_message=got.append, no_ack=True):
        while len(got) < 2:
            live.link.drain_events(timeout=30)
    assert {message.headers["task"] for message in got} == {"now", "later"}
    until(lambda: sites.unprefixed.stats()["acked"] == 2, "the originals are acknowledged")
    assert not any(sites.unprefixed.stats()[state] for state in ("ready", "delayed", "dead"))


@pytest.mark.parametrize("backlog", [[], ["old"]])
def test_tasks_sent_after_the_first_start_are_taken_only_on_request(sites, backlog):
    for name in backlog:
        send_as_released(sites, name)
    assert [take(sites.open("staging:")) for _ in backlog or [0]] == (backlog or [None])
    send_as_released(sites, "new")
    until(lambda: not sites.unprefixed.stats()["consumers"], "the mover has left")
    assert take(sites.open("staging:")) is None
    assert take(sites.open("live:", adopt_unprefixed=False)) is None
    assert take(sites.open("staging:", adopt_unprefixed=True)) == "new"


def test_a_newer_task_behind_an_old_one_stays_and_uses_up_no_delivery(sites):
    send_as_released(sites, "old")
    sites.open("").send_task("new")
    staging = sites.open("staging:")
    assert [take(staging), take(staging)] == ["old", None]
    until(sites.unprefixed.qsize, "it is released")
    assert [message.deliveries for message in sites.unprefixed.peek(9)] == [0]


def test_nothing_is_taken_from_a_queue_that_has_a_worker(sites):
    live = sites.open("")
    with live.link.Consumer([Queue("celery")], prefetch_count=1):
        until(lambda: sites.unprefixed.stats()["consumers"], "the worker is known")
        for _ in range(20):
            send_as_released(sites, "old")
        assert sites.unprefixed.qsize() and take(sites.open("staging:")) is None


def test_the_mover_does_not_mistake_itself_for_a_worker(sites, monkeypatch):
    monkeypatch.setattr("coterie.clients.contrib.celery.migration.unprefixed.BATCH", 1)
    for name in "ab":
        send_as_released(sites, name)
    staging = sites.open("staging:")
    assert [take(staging), take(staging)] == ["a", "b"]


def test_another_sites_task_does_not_block_the_move(sites):
    sites.open("").send_task("theirs")
    send_as_released(sites, "ours")
    app = sites.open("live:")
    assert until(lambda: take(app), "the move", 5) == "ours"
    assert until(lambda: take(sites.open("")), "the other task") == "theirs"


def test_tasks_move_from_a_full_queue(sites):
    send_as_released(sites, "ours")
    sites.unprefixed.configure(max_length=1)
    assert take(sites.open("live:")) == "ours"


def test_a_user_needs_rules_only_for_its_own_prefix(tmp_path):
    with new_cluster(1, keys=True) as cluster:
        key_file = tmp_path / "live.key"
        add_user = [sys.executable, "-P", "-m", "coterie", "user", "add", "live", "--out", key_file]
        rules = ["--allow", "queue:live.*:write", "--allow", "cache:live.*:write"]
        target = ["--endpoints", cluster.endpoints[0], "--keys", cluster.keys]
        subprocess.run([*add_user, *rules, *target], check=True)
        url = f"{cluster.endpoints[0].replace('tcp', 'coterie')}?keys={key_file}"
        with Celery(broker=url, set_as_current=False) as app:
            app.conf.broker_transport_options = {"global_keyprefix": "live."}
            with app.connection() as app.link:
                app.send_task("charge")
                assert take(app) == "charge"


def test_idle_queues_take_turns():
    mover = Mover(lease_s=10)
    for _ in range(100):
        mover._served_at[Mock(has_waiting=False)] = -10
    assert len(mover._take_due()) == 1
