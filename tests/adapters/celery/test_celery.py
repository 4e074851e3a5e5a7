"""Celery with real worker and beat processes. CELERY_TEST_TASKS=10000 enlarges the fault test."""

import contextlib
import os
import signal
import subprocess
import sys
import time
import uuid
from collections import defaultdict
from datetime import UTC, datetime, timedelta
from functools import partial
from types import SimpleNamespace
from unittest.mock import Mock

import pytest
from celery import Celery, beat
from celery.beat import BeatLazyFunc
from celery.schedules import crontab
from kombu import Queue

import coterie
from coterie.clients.contrib.celery import _optional_hello
from coterie.clients.contrib.celery.beat import Elected, Scheduler
from coterie.clients.contrib.celery.clock import LIFETIME_S
from coterie.clients.contrib.celery.transport import Channel
from coterie.clients.contrib.celery.worker import starting

from support.processes import until


class Site:
    def __init__(self, cluster, stack, directory, root, lease):
        self.name, self.stack, self.log = uuid.uuid4().hex, stack, directory / "runs"
        hosts = ",".join(cluster.endpoints).replace("tcp://", "")
        url = f"coterie://{hosts}/{self.name}?lease={lease}"
        self.app = stack.enter_context(Celery(broker=url, backend=url, set_as_current=False))
        self.client = stack.enter_context(cluster.client())
        self.queue = self.client.queue(f"{self.name}.celery")
        self.env = {**os.environ, "TEST_URL": url, "TEST_RUNS": str(self.log)}
        self.cwd = root / "tests"
        self.log.touch()

    def start(self, command, app="support.celery_app"):
        arguments = [sys.executable, "-m", "celery", "-A", app, *command.split()]
        process = subprocess.Popen(arguments, cwd=self.cwd, env=self.env, start_new_session=True)
        self.stack.callback(kill, process)
        return process

    def task(self, name, *args):
        return self.app.signature(name, args)

    def runs(self):
        runs = defaultdict(list)
        for line in self.log.read_text().split("\n")[:-1]:
            label, worker, at = line.split()
            runs[label].append((worker, float(at)))
        return runs

    def drained(self):
        stats = self.queue.stats()
        return not (stats["ready"] or stats["leased"] or stats["delayed"])


def kill(process):
    if process.returncode is None:
        os.killpg(process.pid, signal.SIGKILL)
        process.wait()


@pytest.fixture
def site(current_cluster, tmp_path, root, request):
    with contextlib.ExitStack() as stack:
        yield Site(current_cluster, stack, tmp_path, root, getattr(request, "param", 10))


@pytest.mark.parametrize("neighbours", [0, 1])
def test_a_worker_greets_only_if_another_listens(site, neighbours):
    send_hello = _optional_hello(lambda step, consumer: {"b": "reply"})
    with site.app.connection() as connection:
        connection.connect()
        if neighbours:
            site.app.control.mailbox.get_queue("b")(connection).declare()
        consumer = SimpleNamespace(app=site.app, connection=connection)
        assert len(send_hello(None, consumer)) == neighbours


class Host:
    """A beat scheduler on a host whose clock can be set."""

    def __init__(self, site, at, schedule, name="x"):
        self.name = name
        self.set_clock(at)
        app = Celery(broker=site.app.conf.broker_url, set_as_current=False)
        app.now = lambda: self.at + timedelta(seconds=time.monotonic() - self.began)
        app.conf.beat_schedule = {name: {"task": "sum", "schedule": schedule}}
        app.conf.result_expires = None
        self.scheduler = Scheduler(site.stack.enter_context(app))
        site.stack.callback(self.scheduler.close)

    def set_clock(self, at):
        self.began = time.monotonic()
        self.at = datetime.fromisoformat(f"2030-01-01T{at}+00:00")

    def minutes_to_next_run(self):
        until(lambda: self.scheduler.tick() and self.scheduler._loaded, "nothing is due")
        return round(self.scheduler.schedule[self.name].is_due().next / 60)


def record_run(site, at, measured=True):
    """Store a run that has just happened. Releases up to 0.1 stored it without a TTL."""
    runs = site.client.cache(f"{site.name}.celery.beat", codec="json")
    runs.set("x", [f"2030-01-01T{at}+00:00", 1], ttl=LIFETIME_S if measured else None)


@pytest.mark.parametrize(
    ("schedule", "recorded", "now", "minutes"),
    [
        (600, "04:00", "03:00", 10),
        (600, "04:00", "05:00", 10),
        (partial(crontab, "*/10"), "04:00", "03:01", 9),
        (partial(crontab, "*/10"), "04:00", "05:01", 9),
        (partial(crontab, "0", "4"), "04:00", "03:00", 25 * 60),  # today's run is not repeated
        (partial(crontab, "0", "4"), "04:00", "05:00", 23 * 60),
    ],
)
def test_a_new_beat_neither_waits_for_another_clock_nor_repeats(
    site, schedule, recorded, now, minutes
):
    record_run(site, recorded)
    host = Host(site, now, schedule() if callable(schedule) else schedule)
    assert (host.minutes_to_next_run(), site.queue.qsize()) == (minutes, 0)


@pytest.mark.parametrize(
    ("now", "minutes", "sent"), [("03:00", 10, 0), ("04:04", 6, 0), ("05:00", 10, 1)]
)
def test_a_run_stored_by_a_release_loads(site, now, minutes, sent):
    record_run(site, "04:00", measured=False)
    assert (Host(site, now, 600).minutes_to_next_run(), site.queue.qsize()) == (minutes, sent)


def test_steps_of_the_active_beats_clock_change_no_interval(site):
    host = Host(site, "09:00", 600)
    for at in ("04:00", "05:00", "03:00", "04:00"):  # the first comes before the election
        host.set_clock(at)
        assert (host.minutes_to_next_run(), site.queue.qsize()) == (10, 0)
    host.set_clock("06:00")  # in the middle of a tick
    assert not host.scheduler.is_due(host.scheduler.schedule["x"])[0]


def test_a_configured_start_date_is_kept(site):
    host = Host(site, "04:00", 600)
    host.scheduler.app.conf.beat_schedule["x"]["last_run_at"] = datetime(2030, 1, 1, 5, tzinfo=UTC)
    assert host.minutes_to_next_run() == 70


@pytest.mark.parametrize(
    "name", ["report" * 50, "é" * 200, "a\nb", "", ".", 7, ("a", 1)], ids=lambda n: ascii(n)[:9]
)
def test_a_beat_entry_can_have_any_name(site, name):
    first = Host(site, "04:00", 0.01, name).scheduler
    until(lambda: first.tick() is None or site.queue.qsize(), "it is sent")
    first.close()
    second = Host(site, "04:00", 600, name)
    second.minutes_to_next_run()
    assert second.scheduler.schedule[name].total_run_count == site.queue.qsize()


def test_a_standby_scheduler_sends_nothing_and_inherits_the_last_run(site, monkeypatch):
    monkeypatch.setattr("coterie.clients.contrib.celery.election.CAMPAIGN_S", 0)
    long_ago = site.app.now().replace(year=2000)
    site.app.conf.beat_schedule = {"x": {"task": "sum", "schedule": 3600, "last_run_at": long_ago}}
    first, second = Scheduler(site.app), Scheduler(site.app)
    with site.client.election(f"{site.name}.celery.beat"):
        first.tick()
        assert site.queue.qsize() == 0
    for scheduler in (first, second):
        scheduler.tick()
        scheduler.close()
        assert site.queue.qsize() == scheduler.schedule["x"].total_run_count == 1


def test_an_entry_added_by_a_program_starts_from_its_own_time(site):
    scheduler = Scheduler(site.app)
    site.stack.callback(scheduler.close)
    start = site.app.now() + timedelta(hours=5)
    scheduler.add(name="later", task="sum", schedule=600, last_run_at=start)
    scheduler.add(name="old", task="sum", schedule=86_400, last_run_at=start - timedelta(hours=6))
    for _ in range(2):
        scheduler._load()
        minutes = [round(scheduler.schedule[name].is_due().next / 60) for name in ("later", "old")]
        assert minutes == [310, 23 * 60]


class Crash(BaseException):
    pass


def raising(error):
    def call(*_, **__):
        raise error

    return call


@pytest.fixture
def new_beat(site):
    """Makes schedulers for which a daily task is due."""
    long_ago = site.app.now().replace(year=2000)
    entry = {"task": "sum", "schedule": 86_400, "last_run_at": long_ago}
    site.app.conf.beat_schedule = {"x": entry}
    return lambda: site.stack.enter_context(contextlib.closing(Scheduler(site.app)))


@pytest.mark.parametrize("size", [1, 2**20], ids=["small", "large"])
@pytest.mark.parametrize(
    "step", [(Channel, "_put"), (coterie.Cache, "cas")], ids=["send", "record"]
)
def test_a_beats_crash_neither_skips_nor_repeats_a_run(site, new_beat, monkeypatch, step, size):
    site.app.conf.beat_schedule["x"]["args"] = ["x" * size]
    site.task("sum").delay()  # It declares the queue.
    first = new_beat()
    with monkeypatch.context() as patch, pytest.raises(Crash):
        patch.setattr(*step, raising(Crash()))
        first.tick()
    first.close()
    second = new_beat()
    until(second.tick, "nothing is due")
    assert (site.queue.qsize() - 1, second.schedule["x"].total_run_count) == (1, 1)


@pytest.mark.parametrize(
    ("error", "sent"), [(coterie.Unavailable("no leader"), 1), (TypeError("a bad argument"), 0)]
)
def test_beat_sends_a_run_again_only_after_an_outage(site, new_beat, monkeypatch, error, sent):
    site.app.conf.task_publish_retry = False
    scheduler = new_beat()
    with monkeypatch.context() as patch:
        patch.setattr(Channel, "_put", raising(error))
        scheduler.tick()
    until(scheduler.tick, "nothing is due")
    assert (site.queue.qsize(), scheduler.schedule["x"].total_run_count) == (sent, 1)


def test_no_task_of_a_run_is_taken_for_a_copy(site, new_beat):
    site.app.conf.beat_schedule["x"]["args"] = [BeatLazyFunc(lambda: site.task("sum").delay().id)]
    site.app.conf.beat_schedule["y"] = site.app.conf.beat_schedule["x"]
    scheduler = new_beat()
    until(scheduler.tick, "nothing is due")
    scheduler.add(name="z", task="sum", schedule=600)
    for _ in range(2):
        scheduler.apply_entry(scheduler.schedule["z"])
    assert site.queue.qsize() == 6


def test_a_paused_beat_keeps_its_successors_record(site, new_beat, monkeypatch):
    runs = site.client.cache(f"{site.name}.celery.beat", codec="json")
    newer = [site.app.now().isoformat(), 5]
    scheduler = new_beat()
    monkeypatch.setattr(scheduler, "send_task", lambda *_, **__: runs.set("x", newer))
    until(scheduler.tick, "nothing is due")
    assert (runs["x"], scheduler.schedule["x"].total_run_count) == (newer, 5)


def test_a_returned_task_is_not_checked_for_its_expiry(site):
    site.task("record", "a").delay()
    handled = []
    with site.app.connection() as connection:
        request = Mock(message=Queue("celery")(connection).get(no_ack=False))
        starting._unless_returned(handled.append, request)
        request.message.channel.drain(unstarted=True)
        starting._unless_returned(handled.append, request)
        until(site.queue.qsize, "it is back")
    assert handled == [request]


def test_an_elected_scheduler_stores_no_run_that_an_outage_has_stopped(site, monkeypatch):
    stored = {"last_run_at": site.app.now().replace(year=2000), "total_run_count": 0}

    class Storing(beat.Scheduler):
        def setup_schedule(self):
            self.add(name="x", task="sum", schedule=3600, **stored)

        def sync(self):
            stored.update({name: getattr(self.schedule["x"], name) for name in stored})

    site.app.conf.task_publish_retry = False
    scheduler = type("Scheduler", (Elected, Storing), {})(app=site.app)
    site.stack.callback(scheduler.close)
    with monkeypatch.context() as patch:
        patch.setattr(Channel, "_put", raising(coterie.Unavailable("no leader")))
        scheduler.tick()
    assert stored["total_run_count"] == 0
    until(scheduler.tick, "nothing is due")
    assert (site.queue.qsize(), stored["total_run_count"]) == (1, 1)
