"""What a failed job leaves behind, and a worker's time limit and retry delays."""

from __future__ import annotations

import asyncio
import contextlib
import contextvars
import signal
import subprocess
import sys
import threading
import time
from urllib.parse import quote

import pytest

from support.clusters import new_cluster
from support.http_client import http_request
from support.ports import free_base
from support.processes import DEADLINE_S, until


@pytest.fixture
def q(client, name):
    queue = client.queue(name, max_deliveries=2)
    queue.put(b"job")
    yield queue
    queue.delete()


@pytest.fixture
def reported(monkeypatch):
    errors = []
    monkeypatch.setattr(threading, "excepthook", lambda args: errors.append(args.exc_type.__name__))
    return errors


@pytest.fixture
def hang():
    event = threading.Event()
    yield event
    event.set()
    until(lambda: not any(t.name.endswith("-handler") for t in threading.enumerate()), "they end")


@pytest.fixture
def run(cluster, q, reported):
    async def main(test):
        asyncio.get_running_loop().set_exception_handler(
            lambda _, context: reported.append(type(context["exception"]).__name__)
        )
        async with cluster.async_client(name="tasks") as own, asyncio.timeout(DEADLINE_S):
            await test(own.queue(q.name))

    return lambda test: asyncio.run(main(test))


class Unprintable(Exception):
    def __str__(self):
        raise RuntimeError


@pytest.mark.parametrize(
    ("error", "kind", "text"),
    [
        (KeyError("a: b"), "KeyError", "'a: b'"),
        (OSError(), "OSError", ""),
        (OSError("é" * 10**6), "OSError", "é" * 245),
        (OSError("\udc80"), "OSError", "\\udc80"),
        (Unprintable(), "Unprintable", "<str() failed>"),
        (ExceptionGroup("tasks", [OSError("x")]), "OSError", "x"),
    ],
    ids=range(6),
)
def test_a_block_records_its_exception(q, error, kind, text):
    with pytest.raises(type(error)), q.get():
        raise error
    (seen,) = q.retrying()
    assert seen.failure[:2] == (kind, text)
    assert "first" in seen.failure.worker
    assert seen.failure.at == pytest.approx(time.time(), abs=5)
    assert len(seen) == 8


@pytest.mark.parametrize("limit", [None, 60])
def test_a_codec_error_is_counted_and_discarded(client, q, reported, limit):
    decoding = client.queue(q.name, codec="json")
    with decoding.consume(lambda message: message.body, retry_delay=0, time_limit=limit):
        q.join()
    (letter,) = q.dead_letters()
    assert reported[0] in letter.reason
    assert q.dead_causes() == {reported[0]: 1}
    assert (q.discard([]), q.discard([letter.id]), q.dead_causes()) == (0, 1, {})


def test_failures_by_hand_and_by_expiry(q):
    q.get().nack(reason="Busy: later")
    assert q.peek()[0].failure[:2] == ("Busy", "later")
    q.get().extend(0.01)
    (letter,) = until(q.dead_letters, "the lease expires")
    assert letter.failure.type == "lease expired"
    assert "first" in letter.failure.worker


def test_failures_over_http_stay_out_of_status_and_metrics(cluster, q):
    name, url = quote(q.name, safe=""), cluster.http[0]
    message = q.get()
    nack = {"token": message.token, "reason": "Hidden1: x"}
    assert http_request(url, "POST", f"/queue/{name}/{message.id}/nack", nack).status == 200
    assert q.retrying()[0].failure[:2] == ("Hidden1", "x")
    batch = {"nack": [{**nack, "id": message.id, "token": q.get().token}]}
    assert http_request(url, "POST", f"/api/queue/settle?name={name}", batch).status == 200
    assert q.dead_causes() == {"Hidden1": 1}
    for url in cluster.http:
        for path in ("/metrics", "/metrics?format=prometheus", "/api/cluster"):
            assert b"Hidden1" not in http_request(url, "GET", path).body


def test_bad_options_are_refused(q):
    for options in ({"time_limit": 0}, {"retry_delay": []}, {"retry_delay": [1, -1]}):
        with pytest.raises(ValueError, match=next(iter(options))):
            q.consume(print, **options)


def test_timely_handlers_share_a_thread_and_cannot_join(q, hang):
    threads = []

    @q.worker(time_limit=60)
    def worker(message):
        hang.wait()
        with pytest.raises(RuntimeError, match="itself"):
            worker.join()
        threads.append(threading.current_thread())
        q.task_done()

    with worker:
        hang.set()
        q.put(b"next")
        q.join()
    assert threads == [threads[0]] * 2


@pytest.mark.parametrize("swallowed", [(), (asyncio.CancelledError,)])
def test_an_overdue_task_is_cancelled_and_fails(q, run, reported, swallowed):
    ended = []

    async def handle(message):
        try:
            with contextlib.suppress(*swallowed):
                await asyncio.Event().wait()
        finally:
            ended.append(message)

    async def test(queue):
        async with queue.consume(handle, time_limit=0.02, retry_delay=0):
            await queue.join()
        assert len(ended) == 2

    run(test)
    assert q.dead_causes() == {"TimeLimitExceeded": 1}
    assert reported == ["TimeLimitExceeded"] * 2


@pytest.mark.parametrize("limit", [None, 60])
def test_context_variables_last_from_job_to_job(q, limit):
    connection, seen = contextvars.ContextVar("connection", default=0), []

    def handle(message):
        connection.set(connection.get() + 1)
        seen.append(connection.get())

    q.put(b"next")
    with q.consume(handle, time_limit=limit):
        q.join()
    assert seen == [1, 2]


@pytest.mark.parametrize("wait", [False, True])
def test_an_ack_in_flight_wins_against_the_time_limit(q, run, wait):
    async def test(queue):
        async def handle(message):
            await message.ack(wait=wait)
            await asyncio.Event().wait()

        async with queue.consume(handle, time_limit=1e-6):
            await queue.join()

    run(test)
    assert [q.stats()[key] for key in ("acked", "failed")] == [1, 0]


def test_a_signal_in_an_overdue_task_ends_the_program(run):
    async def handle(message):
        with contextlib.suppress(asyncio.CancelledError):
            await asyncio.Event().wait()
        signal.raise_signal(signal.SIGUSR1)

    async def test(queue):
        queue.consume(handle, time_limit=0.02)
        await queue.join()

    before = signal.signal(signal.SIGUSR1, lambda *_: sys.exit())
    try:
        with pytest.raises(SystemExit):
            run(test)
    finally:
        signal.signal(signal.SIGUSR1, before)


def test_the_time_to_settle_does_not_count(run, reported):
    async def test(queue):
        async with queue.consume(lambda message: 1 / 0, time_limit=1e-6, retry_delay=0):
            await queue.join()

    run(test)
    assert reported == ["ZeroDivisionError"] * 2


@pytest.mark.slow
def test_a_failure_survives_a_failover(whole, name):
    with whole.client(name="mailer") as client:
        queue = client.queue(name)
        queue.put(b"job")
        queue.get().nack(600, reason="OSError: full")
        before = queue.retrying()[0].failure
        whole.kill(int(queue.stats()["primary"].removeprefix("node")) - 1)
        after = queue.retrying()[0].failure
    assert after[:3] == before[:3]
    assert after.at == pytest.approx(before.at, abs=2)


@pytest.mark.slow
def test_a_failure_survives_a_backup(tmp_path):
    def snapshot(*arguments):
        command = [sys.executable, "-P", "-m", "coterie", "snapshot", *map(str, arguments)]
        subprocess.run(command, check=True, timeout=DEADLINE_S)

    backup, data = tmp_path / "backup", tmp_path / "data"
    with new_cluster(1) as cluster, cluster.client(name="mailer") as client:
        client.queue("q").put(b"job")
        client.queue("q").get().reject("no address")
        failed_at = time.time()
        snapshot("save", backup, "--endpoints", cluster.endpoints[0])
    snapshot("restore", backup, "--data", data, "--nodes", 1, "--port", free_base())
    with new_cluster(1, data_dir=data) as cluster, cluster.client() as client:
        (letter,) = client.queue("q").dead_letters()
    at = pytest.approx(failed_at, abs=1)
    assert letter.failure == ("rejected", "no address", "mailer", at, "dead")


def add_to_loop_clock(monkeypatch, jumps):
    loop = asyncio.get_running_loop()
    before = loop.time
    monkeypatch.setattr(loop, "time", lambda: before() + sum(jumps))


def test_the_limit_of_a_task_follows_its_loops_clock(q, run, monkeypatch):
    """As in a user's test that moves the time."""
    turns, jumps = [], []

    async def handle(message):
        jumps.append(2)
        while True:
            turns.append(None)
            await asyncio.sleep(0)

    async def test(queue):
        add_to_loop_clock(monkeypatch, jumps)
        async with queue.consume(handle, time_limit=1):
            await queue.join()

    q.configure(max_deliveries=1)
    run(test)
    assert q.dead_causes() == {"TimeLimitExceeded": 1} and len(turns) <= 3
