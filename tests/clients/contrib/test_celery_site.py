"""100 workers serve 1,000 queues. With `-s`, this prints the figures of docs/sizing.md."""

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


def print_cost(what, cluster, results):
    before, began, sent = read_counters(cluster.endpoints), time.monotonic(), len(results)
    until(lambda: time.monotonic() > began + MEASURED_S, "the measurement", 2 * MEASURED_S)
    used = read_counters(cluster.endpoints).cpu_since(before).values()
    took_s = time.monotonic() - began
    print(
        f"{what}: {(len(results) - sent) / took_s:.0f} tasks/s, {sum(used) / took_s:.2f} cores,"
        f" {max(used) / took_s:.2f} in the busiest node"
    )


def await_further(count, results):
    last = len(results) + count
    until(lambda: len(results) > last, "more tasks", 120)
    results[last].get(timeout=120)


def test_no_task_is_lost_and_no_worker_dies():
    with coterie.LocalCluster() as cluster, contextlib.ExitStack() as flow:
        url = "coterie://" + ",".join(one.removeprefix("tcp://") for one in cluster.endpoints)
        app, results = celery_site.make_app(url), []
        with workers(url):
            print_cost("just started", cluster, results)
            print_cost("idle", cluster, results)
            flow.enter_context(steady_flow(app, results))
            await_further(100, results)
            print_cost("busy", cluster, results)
            cluster.kill(leader := cluster.leader())
            await_further(200, results)
            cluster.restart(leader)
        with workers(url):
            await_further(max(100, celery_site.QUEUES - len(results)), results)
            flow.close()
            assert [one.get(timeout=120) for one in results] == [*range(0, 2 * len(results), 2)]
        print(f"{len(results)} tasks have their results")
        app.close()
