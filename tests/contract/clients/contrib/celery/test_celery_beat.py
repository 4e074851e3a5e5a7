"""Several beats on django-celery-beat's scheduler, as real processes."""

import contextlib
import json
import os
import signal
import sqlite3
import subprocess
import sys
import uuid
from collections import Counter

import pytest

from support.processes import until

WAIT = 60
SCHEDULES = """
def every(seconds):
    return IntervalSchedule.objects.create(every=seconds, period="seconds")

add, long_ago = PeriodicTask.objects.create, now() - timedelta(days=2)
add(name="often", task="often", interval=every(1))
add(name="daily", task="daily", interval=every(86_400), last_run_at=long_ago)
clocked = ClockedSchedule.objects.create(clocked_time=long_ago)
add(name="once", task="once", clocked=clocked, one_off=True)
add(name="deadly", task="deadly", clocked=clocked, one_off=True, enabled=False)
"""
ENABLE = "task = PeriodicTask.objects.get(name={!r}); task.enabled = True; task.save()"


class Site:
    def __init__(self, cluster, stack, directory, root):
        name, self.stack, self.database = uuid.uuid4().hex, stack, directory / "db"
        url = f"coterie://{','.join(cluster.endpoints).replace('tcp://', '')}/{name}"
        self.client = stack.enter_context(cluster.client())
        self.queue = self.client.queue(f"{name}.celery")
        self.env = {**os.environ, "TEST_URL": url, "TEST_DB": str(self.database)}
        self.cwd, self.directory = root / "tests", directory

    def edit(self, code):
        command = [sys.executable, "-m", "support.celery_beat_app", code]
        subprocess.run(command, cwd=self.cwd, env=self.env, check=True)

    def start_beat(self, **env):
        app, log = "support.celery_beat_app", self.directory / uuid.uuid4().hex
        command = ["celery", "-A", app, "beat", "-S", f"{app}:Scheduler", "-l", "info", "-f", log]
        beat = subprocess.Popen([sys.executable, "-m", *command], cwd=self.cwd, env=self.env | env)
        self.stack.callback(beat.wait)
        self.stack.callback(beat.kill)
        until(lambda: log.exists() and "Starting" in log.read_text(), "it has started", WAIT)
        return beat

    def sent(self):
        return Counter(json.loads(one.body)["headers"]["task"] for one in self.queue.peek(1_000))

    def row(self, name):
        query = "select total_run_count, enabled from django_celery_beat_periodictask where name=?"
        with contextlib.closing(sqlite3.connect(self.database)) as database:
            return database.execute(query, [name]).fetchone()

    def wait_for_more_runs(self):
        count = self.sent()["often"]
        until(lambda: self.sent()["often"] >= count + 3, "the schedule goes on", WAIT)


@pytest.fixture
def site(cluster, tmp_path, root):
    with contextlib.ExitStack() as stack:
        site = Site(cluster, stack, tmp_path, root)
        site.edit(SCHEDULES)
        yield site


@pytest.mark.slow
def test_two_beats_send_each_run_once_also_through_a_kill(site):
    first = site.start_beat(TEST_DEADLY_TASK="deadly")
    until(site.sent, "the first sends", WAIT)
    second = site.start_beat()
    site.wait_for_more_runs()
    site.edit(ENABLE.format("deadly"))
    assert first.wait(WAIT) == -signal.SIGKILL
    site.wait_for_more_runs()
    site.edit(ENABLE.format("once"))  # No copy, although its count is the same.
    until(lambda: site.sent()["once"] == 2, "a one-off task runs again", WAIT)
    second.terminate()
    assert second.wait(WAIT) == 0
    sent = site.sent()
    assert sent.pop("often") - site.row("often")[0] in (0, 1)  # The signal may precede a record.
    assert sent == {"daily": 1, "deadly": 1, "once": 2}


@pytest.mark.slow
def test_a_beat_that_leads_again_knows_the_runs_in_between(site):
    first = site.start_beat()
    site.wait_for_more_runs()
    first.send_signal(signal.SIGSTOP)
    second = site.start_beat()
    site.wait_for_more_runs()
    first.send_signal(signal.SIGCONT)
    site.wait_for_more_runs()
    second.terminate()
    second.wait(WAIT)
    site.wait_for_more_runs()
    first.terminate()
    first.wait(WAIT)
    sent = site.sent()
    assert sent.pop("often") - site.row("often")[0] in (0, 1)
    assert sent == {"daily": 1, "once": 1}
