# mypy: disable-error-code="import-untyped"
"""The Celery row: a prefork worker with two processes drains a backlog of no-op tasks.

Run as a module, this is that worker.
"""

from __future__ import annotations

import os
import select
import subprocess
import sys
import time
import uuid
from concurrent.futures import ThreadPoolExecutor
from typing import Any

from celery import Celery

from ...clients.contrib import celery as adapter  # noqa: F401  (registers the URL scheme)
from .workloads import WAIT_S

TASKS_PER_SECOND = 2_000


def application(url: str, queue: str) -> Any:
    app = Celery(set_as_current=False)
    # Unlike broker_url, these two are not overridden by CELERY_BROKER_URL.
    app.conf.update(broker_read_url=url, broker_write_url=url)
    app.conf.update(task_default_queue=queue, task_ignore_result=True)
    return app


def consume_rate(url: str, seconds: float) -> float:
    """Return the tasks per second between two marker tasks, of which the first ends a warm-up."""
    queue, count = uuid.uuid4().hex, round(seconds * TASKS_PER_SECOND)
    with application(url, queue) as app, ThreadPoolExecutor(8) as pool:
        app.send_task("noop", ignore_result=True)  # creates the producer pool on one thread
        for size in (count // 5, count - 1):
            list(pool.map(lambda _: app.send_task("noop", ignore_result=True), range(size)))
            app.send_task("mark", ignore_result=True)
    command = [sys.executable, "-W", "ignore", "-m", __name__, url, queue]
    with subprocess.Popen(command, 0, stdout=subprocess.PIPE) as worker:
        assert worker.stdout is not None
        try:
            marks = []
            for _ in range(2):
                ready = select.select([worker.stdout], [], [], WAIT_S + 20 * seconds)[0]
                if not ready or not (line := worker.stdout.readline()):
                    raise RuntimeError("the Celery worker did not finish its tasks")
                marks.append(float(line))
        finally:
            worker.terminate()
    return count / (marks[1] - marks[0])


def work(url: str, queue: str) -> None:
    def noop() -> None:
        pass

    def mark() -> None:
        os.write(1, b"%f\n" % time.time())

    app = application(url, queue)
    app.task(name="noop")(noop)
    app.task(name="mark")(mark)
    app.worker_main(["--quiet", "worker", "--concurrency=2", "--without-mingle"])


if __name__ == "__main__":
    work(*sys.argv[1:])
