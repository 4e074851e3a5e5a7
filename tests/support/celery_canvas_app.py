"""The Celery application of the canvas tests. Tasks and tests signal each other through files."""

import os
import signal
import time
from pathlib import Path

from celery import Celery

from coterie.clients.contrib.celery.backend import Backend

DIRECTORY = Path(os.environ["TEST_DIRECTORY"])

app = Celery(broker=os.environ["TEST_URL"], backend=os.environ["TEST_URL"])
app.conf.task_acks_late = True
app.conf.worker_pool_start_method = os.environ.get("TEST_START_METHOD", "fork")
app.conf.result_backend_max_sleep_between_retries_ms = 500
app.conf.worker_deduplicate_successful_tasks = True


@app.task(name="echo")
def echo(value):
    return value


@app.task(name="add_part", bind=True)
def add_part(self, value):
    self.add_to_chord(echo.s(value + 1))
    return value


@app.task(name="gated")
def gated(name):
    (DIRECTORY / f"{name}.started").touch()
    while not (DIRECTORY / "gate").exists():
        time.sleep(0.01)
    return name


@app.task(name="die_after_storing")
def die_after_storing(whole_worker):
    def die(*_, **__):
        os.kill(0 if whole_worker else os.getpid(), signal.SIGKILL)

    Backend.on_chord_part_return = die
    return "stored"
