"""Chords and results with real workers, through deaths and outages."""

import contextlib
import os
import signal
import subprocess
import sys
import uuid

import pytest
from celery import Celery, chord, group
from celery.worker.request import Request

import coterie
import coterie.clients.contrib.celery

from support.clusters import new_cluster
from support.processes import until

pytestmark = pytest.mark.slow
WAIT = 120


class Site:
    def __init__(self, cluster, stack, directory, root):
        self.cluster, self.stack, self.directory, self.root = cluster, stack, directory, root
        url = f"{cluster.endpoints[0].replace('tcp', 'coterie')}/{uuid.uuid4().hex}?lease=3"
        self.app = stack.enter_context(Celery(broker=url, backend=url))
        self.env = {**os.environ, "TEST_URL": url, "TEST_DIRECTORY": str(directory)}
        self.log = directory / "log"

    def start(self, options):
        command = f"-A support.celery_canvas_app worker --without-mingle -f {self.log} {options}"
        worker = subprocess.Popen(
            [sys.executable, "-m", "celery", *command.split()],
            cwd=self.root / "tests",
            env=self.env,
            start_new_session=True,
        )
        self.stack.callback(kill, worker)
        return worker

    def task(self, name, *args, **options):
        return self.app.signature(name, args, **options)

    def finish_in_an_outage(self, *names):
        for name in names:
            until((self.directory / f"{name}.started").exists, f"{name} starts", WAIT)
        self.cluster.kill(0)
        (self.directory / "gate").touch()

    def end_outage(self):
        def reconnected():
            with contextlib.suppress(coterie.Unavailable):
                return self.app.backend.get("probe") is None

        self.cluster.restart(0)
        until(reconnected, "the test's client reconnects", WAIT)

    def waiting_processes(self):
        lines = self.log.read_text().splitlines()
        return {line.split("]")[0].split("/")[-1] for line in lines if "for the cluster" in line}


def kill(worker):
    with contextlib.suppress(ProcessLookupError):
        os.killpg(worker.pid, signal.SIGKILL)
    worker.wait()


@pytest.fixture
def site(tmp_path, root):
    with new_cluster(1) as cluster, contextlib.ExitStack() as stack:
        yield Site(cluster, stack, tmp_path, root)


def test_chords_of_each_kind_finish_on_one_process(site):
    def echo(value, **options):
        return site.task("echo", value, immutable=True, **options)

    site.start("-c 1")
    headers = [
        ([echo(0), echo(0) | group(echo(1), echo(2))], [0, [1, 2]]),
        ([echo(0), site.task("add_part", 1)], [0, 1, 2]),
        ((echo(n) for n in range(3)), [0, 1, 2]),
        ([echo(0, ignore_result=True), echo(1)], [0, 1]),
        ([echo(n) for n in range(150)], list(range(150))),
    ]
    for number, (header, expected) in enumerate(headers):
        value = chord(header, app=site.app)(site.task("echo")).get(WAIT)
        assert (sorted(value) if number == 1 else value) == expected


@pytest.mark.parametrize("whole_worker", [False, True])
def test_a_part_counts_if_its_process_dies_after_storing_the_result(site, whole_worker):
    worker = site.start("-c 1")
    result = chord([site.task("die_after_storing", whole_worker)], app=site.app)(site.task("echo"))
    if whole_worker:
        worker.wait(WAIT)
        site.start("-c 1")
    until(result.ready, "the chord ends", WAIT)
    if whole_worker or hasattr(Request, "_success_was_stored"):  # older ones fail the part
        assert result.get(WAIT) == ["stored"]


def test_tasks_that_end_in_a_long_outage_succeed(site):
    site.start("-c 3")
    plain = site.task("gated", "plain").delay()
    chained = (site.task("gated", "chained") | group(site.task("echo"), site.task("echo")))()
    joined = chord([site.task("gated", "part")], app=site.app)(site.task("echo"))
    site.finish_in_an_outage("plain", "chained", "part")
    until(lambda: len(site.waiting_processes()) >= 3, "Celery's own retries are used up", WAIT)
    site.end_outage()
    assert plain.get(WAIT) == "plain"
    assert chained.get(WAIT) == ["chained"] * 2
    assert joined.get(WAIT) == ["part"]


@pytest.mark.parametrize("pool", ["prefork", "threads", "solo", "spawn"])
def test_a_waiting_worker_stops_and_its_task_is_redelivered(site, pool):
    if pool == "spawn":  # Celery before 5.7 ignores the setting
        pool, site.env["TEST_START_METHOD"] = "prefork", "spawn"
    worker = site.start(f"-c 1 -P {pool}")
    result = site.task("gated", "task").delay()
    site.finish_in_an_outage("task")
    until(site.waiting_processes, "the worker waits", WAIT)
    worker.terminate()
    worker.wait(WAIT)
    site.end_outage()
    site.start("-c 1")
    assert result.get(WAIT) == "task"
