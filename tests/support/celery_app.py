"""The Celery application of the tests. Tasks record each run in a file, outside the cluster."""

import ctypes
import os
import time
from pathlib import Path

from celery import Celery, chord
from celery.worker.request import Request

from coterie.clients.contrib.celery import large_messages

app = Celery(broker=os.environ["TEST_URL"], backend=os.environ["TEST_URL"])
app.conf.task_acks_late = "TEST_EARLY_ACK" not in os.environ
app.conf.control_queue_expires = app.conf.event_queue_expires = 1
app.conf.beat_schedule = {"tick": {"task": "record", "schedule": 0.2, "args": ["tick"]}}
app.conf.worker_soft_shutdown_timeout = float(os.environ.get("TEST_SOFT_SHUTDOWN_S", 0))
if limit := os.environ.get("TEST_MESSAGE_BYTES"):
    large_messages.LARGE_BYTES_MAX = int(limit)


class NotedRequest(Request):
    """A prefork worker that stops before it has heard of a child's start forgets that task, on any
    broker (`AsynPool.flush`). So a test of a warm shutdown must wait for this note."""

    def on_accepted(self, *arguments):
        super().on_accepted(*arguments)
        Path(os.environ["TEST_RUNS"] + ".accepted").touch()


@app.task(name="record", bind=True, Request=NotedRequest)
def record(self, label, seconds=0):
    with open(os.environ["TEST_RUNS"], "a") as runs:
        runs.write(f"{label} {self.request.hostname} {time.time()}\n")
    end = time.monotonic() + seconds  # stands in for work of this duration
    while time.monotonic() < end:
        time.sleep(0.01)
    return label


@app.task(name="hold")
def hold(label):
    record(label)
    while not Path(os.environ["TEST_RUNS"] + ".go").exists():
        time.sleep(0.01)


@app.task(name="keep_gil")
def keep_gil(label, seconds):
    record(label)
    ctypes.PyDLL(None).poll(None, 0, seconds * 1000)  # stands in for a long call in C


@app.task(name="sum")
def total(numbers):
    return sum(numbers)


@app.task(name="fan_out", bind=True)
def fan_out(self, length):
    return self.replace(chord([text.s(length), text.s(1)], app.signature("length")))


@app.task(name="text")
def text(length):
    return "x" * length


@app.task(name="length")
def length(value):
    return sum(map(len, value))


@app.task(name="limited", rate_limit="1/h")
def limited(label):
    return record(label)
