"""100 workers serve 1,000 queues. One test records the figures of docs/sizing.md."""

import contextlib
import os
import signal
import subprocess
import sys
import threading
import time
from concurrent.futures import ThreadPoolExecutor

import pytest

import coterie
from coterie.bench.harness.clusters import read_counters

from support import celery_site
from support.processes import clean_environment, line, until

pytestmark = pytest.mark.slow

TASKS_PER_S = 20
MEASURED_S = 15


@contextlib.contextmanager
def workers(url):
    with subprocess.Popen(
        [sys.executable, "-P", celery_site.__file__, url],
        env=clean_environment(C_FORCE_ROOT="1", PYTHONWARNINGS="ignore"),
        stdin=subprocess.PIPE,
        stdout=subprocess.PIPE,
        text=True,
        process_group=0,
    ) as parent:
        try:
            began = time.monotonic()
            for _ in range(celery_site.WORKERS):
                assert line(parent) == "ready"
            print(f"all workers were ready after {time.monotonic() - began:.0f} s")
            yield
            output, _ = parent.communicate()
            assert output.splitlines()[-1] == "[]", "workers have died"
        finally:
            with contextlib.suppress(ProcessLookupError):
                os.killpg(parent.pid, signal.SIGKILL)


@contextlib.contextmanager
def steady_flow(app, results):
    def send():
        due = time.monotonic()
        while not stopped.wait(due - time.monotonic()):
            due, number = max(due + 1 / TASKS_PER_S, time.monotonic()), len(results)
            results.append(app.send_task("double", [number], queue=celery_site.queue_of(number)))

    stopped = threading.Event()
    with ThreadPoolExecutor(1) as pool:
        sending = pool.submit(send)
        try:
            yield
        finally:
            stopped.set()
            sending.result()


def load_of(cluster, results):
    """The tasks per second, and the cores of all nodes and of the busiest."""
    before, began, sent = read_counters(cluster.endpoints), time.monotonic(), len(results)
    until(lambda: time.monotonic() > began + MEASURED_S, "the measurement", 2 * MEASURED_S)
    used = read_counters(cluster.endpoints).cpu_since(before).values()
    took_s = time.monotonic() - began
    counts = {"tasks": len(results) - sent, "all": sum(used), "busiest": max(used)}
    return {name: count / took_s for name, count in counts.items()}


def url_of(cluster):
    return "coterie://" + ",".join(one.removeprefix("tcp://") for one in cluster.endpoints)


def await_further(count, results):
    last = len(results) + count
    until(lambda: len(results) > last, "more tasks", 120)
    results[last].get(timeout=120)


def test_no_task_is_lost_and_no_worker_dies():
    with coterie.LocalCluster() as cluster, contextlib.ExitStack() as flow:
        url = url_of(cluster)
        app, results = celery_site.make_app(url), []
        with workers(url):
            flow.enter_context(steady_flow(app, results))
            await_further(100, results)
            cluster.kill(leader := cluster.leader())
            await_further(200, results)
            cluster.restart(leader)
        with workers(url):
            await_further(max(100, celery_site.QUEUES - len(results)), results)
            flow.close()
            assert [one.get(timeout=120) for one in results] == [*range(0, 2 * len(results), 2)]
        print(f"{len(results)} tasks have their results")
        app.close()


def test_a_steady_site_serves_every_queue(record_testsuite_property):
    with coterie.LocalCluster() as cluster, workers(url := url_of(cluster)):
        app, results = celery_site.make_app(url), []
        for number in range(celery_site.QUEUES):  # The first task to a queue costs more.
            results.append(app.send_task("double", [number], queue=celery_site.queue_of(number)))
        with steady_flow(app, results):
            await_further(TASKS_PER_S, results)
            busy = load_of(cluster, results)
        assert [one.get(timeout=120) for one in results] == [*range(0, 2 * len(results), 2)]
        idle = load_of(cluster, results)
        app.close()
    for nodes in ("all", "busiest"):
        record_testsuite_property(f"worker {nodes}", idle[nodes] / celery_site.WORKERS)
        record_testsuite_property(f"task {nodes}", (busy[nodes] - idle[nodes]) / busy["tasks"])
