"""Worker processes of each kind that slow down, die or freeze, and a leader that pauses."""

from __future__ import annotations

import contextlib
import re
import signal
import threading
import time
from pathlib import Path

import pytest

import coterie

from support.http_client import http_request
from support.processes import coterie as command
from support.processes import ended, until, user_program

pytestmark = pytest.mark.slow

HANDLER = """
import json, urllib.request
q = c.queue(NAME)
log = os.open(LOG, os.O_WRONLY | os.O_APPEND)

def handle(body):
    os.write(log, body + b"\\n")
    if body.startswith(b"slow"):
        time.sleep(0.015)
    elif body == b"poison":
        os._exit(1)

def post(path, body):
    headers = {"Content-Type": "application/json"}
    url = f"{URL}/queue/{NAME}/{path}"
    request = urllib.request.Request(url, json.dumps(body).encode(), headers)
    return json.load(urllib.request.urlopen(request))
"""
WORKERS = {
    "threads": "q.consume(lambda m: handle(m.body)).join()",
    "asyncio": """
async def main():
    queue = coterie.AsyncClient().queue(NAME)
    await queue.consume(lambda m: handle(m.body), concurrency=16).join()
asyncio.run(main())
""",
    "loop": """
for m in q:
    handle(m.body)
    m.ack(wait=False)
""",
    "get": """
while True:
    with q.get() as m:
        handle(m.body)
""",
    "http": """
while True:
    for m in post("receive", {"timeout": 60})["messages"]:
        handle(m["body"].encode())
        post(f"{m['id']}/ack", {"token": m["token"]})
""",
}
PREFETCHING = ["threads", "asyncio", "loop"]


@pytest.fixture
def name(name):
    return name.replace("/", "-").replace("[", "-").replace("]", "")  # it is part of a URL


@pytest.fixture
def log(tmp_path):
    (tmp_path / "log").touch()
    return tmp_path / "log"


@pytest.fixture
def start(cluster, name, log):
    def start(kind):
        names = f"NAME, LOG, URL = {name!r}, {str(log)!r}, {cluster.http[0]!r}\n"
        worker = user_program(cluster.endpoints, names + HANDLER + WORKERS[kind])
        stack.callback(worker.communicate)
        stack.callback(worker.kill)
        return worker

    with contextlib.ExitStack() as stack:
        yield start


def drain(queue):
    """Take what the worker leaves, until it has finished too."""
    taken = []

    def is_drained():
        with contextlib.suppress(coterie.Empty):
            batch = queue.get_many(1_000, timeout=0.05)
            taken.extend(batch)
            queue.ack_many(batch)
        stats = queue.stats()
        return not stats["ready"] and not stats["leased"]

    until(is_drained, "the queue is drained", 60)
    return taken


@pytest.mark.parametrize("kind", PREFETCHING)
def test_a_worker_does_not_keep_the_slow_jobs_that_follow_a_burst(client, name, start, log, kind):
    queue = client.queue(name)
    queue.put_many([b"fast"] * 5_000 + [b"slow"] * 800)
    start(kind)
    until(lambda: b"slow" in log.read_bytes(), "the slow jobs begin", 60)
    taken = drain(queue)
    assert len(taken) > 400
    assert {message.deliveries for message in taken} == {1}


@pytest.mark.parametrize(
    ("kind", "number"),
    [*((kind, signal.SIGTERM) for kind in WORKERS), ("threads", signal.SIGSTOP)],
)
def test_an_idle_worker_that_ends_costs_no_message_a_delivery(
    client, name, start, log, kind, number
):
    queue = client.queue(name, max_deliveries=1, visibility=600)
    queue.put_many([b"first"] * 3)
    worker = start(kind)
    queue.join()
    until(lambda: queue.stats()["consumers"], "the worker waits")
    worker.send_signal(number)
    if number == signal.SIGTERM:
        worker.wait()
    else:
        until(
            lambda: Path(f"/proc/{worker.pid}/stat").read_text().split()[2] == "T", "it has stopped"
        )
    if kind == "http":
        until(lambda: not queue.stats()["consumers"], "its node has seen the connection close")
    queue.put_many([b"next"] * 20)
    if number == signal.SIGTERM:
        assert queue.stats()["leased"] == 0
    assert [message.deliveries for message in drain(queue)] == [1] * 20


@pytest.mark.parametrize("kind", WORKERS)
def test_a_message_that_ends_its_worker_at_once_is_counted_each_time(
    client, name, start, log, kind
):
    queue = client.queue(name, max_deliveries=3, visibility=0.5)
    queue.put(b"poison")
    for _ in range(3):
        assert ended(start(kind))[0] == 1
    (letter,) = until(queue.dead_letters, "it is a dead letter")
    assert letter.deliveries == len(log.read_bytes().split()) == 3


@pytest.mark.parametrize("kind", PREFETCHING)
def test_a_frozen_worker_repeats_no_prefetched_job_and_reports_only_late_acks(
    client, name, start, log, kind
):
    queue = client.queue(name, visibility=600)
    for first in (0, 10_000):
        queue.put_many([b"%d" % number for number in range(first, first + 10_000)])
    worker = start(kind)
    until(lambda: log.stat().st_size > 10_000, "it is fast", 60)
    worker.send_signal(signal.SIGSTOP)
    thaw_at = time.monotonic() + 7  # longer than the client's timeout
    taken = {}
    while time.monotonic() < thaw_at:
        with contextlib.suppress(coterie.Empty):
            batch = queue.get_many(1_000, timeout=0.1)
            queue.ack_many(batch)
            taken |= {message.body: str(message.id) for message in batch}
    before = len(log.read_bytes().split())
    worker.send_signal(signal.SIGCONT)
    queue.put(b"last")
    queue.join()
    worker.kill()
    reports = worker.communicate()[1]
    ran = log.read_bytes().split()
    # One job may have passed its last check when the signal came.
    assert len(taken.keys() & ran[before:]) <= 1
    # Jobs that had finished go to others too, if their starts and acks were still in the process.
    ran_twice = {taken[body] for body in taken.keys() & ran}
    assert len(ran_twice) <= 250
    late_acks = re.findall(r"the ack of message (\d+)", reports)
    assert set(late_acks) <= ran_twice, reports
    assert re.findall(r"errors\.(\w+)", reports) == ["StaleLease"] * len(late_acks), reports
    assert late_acks or reports == "", reports


def test_a_paused_leader_does_not_make_a_queue_look_empty(whole, name):
    with whole.client() as client:
        queue = client.queue(name)
        queue.put_many([b"x"] * 3)
        queue.get().ack()
        leader = whole.leader(queue.stats()["partition"])
        whole.pause(leader)
        resume = threading.Timer(0.9, whole.resume, [leader])
        resume.start()
        try:
            assert queue.get(timeout=0.1).body == b"x"
        finally:
            resume.join()


def test_without_a_leader_no_interface_reports_an_empty_queue(whole, name, tmp_path):
    assert http_request(whole.http[0], "POST", f"/queue/{name}", b"x").status == 200
    with whole.client(timeout=1) as client:
        queue = client.queue(name)
        assert queue.qsize() == 1
        whole.kill(1)
        whole.kill(2)
        with pytest.raises(coterie.Empty, match="may have messages") as raised:
            queue.get(timeout=0.1)
        assert isinstance(raised.value, coterie.Unavailable)
        with pytest.raises(coterie.Unavailable) as raised:
            queue.get_nowait()
        assert not isinstance(raised.value, coterie.Empty)
    reply = http_request(whole.http[0], "POST", f"/queue/{name}/receive", {"timeout": 0.1})
    assert (reply.status, reply.json["error"]) == (503, "Unavailable")
    endpoints = ",".join(whole.endpoints)
    done = command(
        "queue", "get", name, "--timeout", 0.1, cwd=tmp_path, COTERIE_ENDPOINTS=endpoints
    )
    assert done.returncode == 69, done.stderr
