"""What a failed job leaves behind, and a worker's time limit and retry delays."""

from __future__ import annotations

import asyncio
import contextlib
import subprocess
import sys
import threading
import time

import pytest

import coterie
from coterie.clients.core.queues.automatic import AutomaticSettlements
from coterie.clients.queues import time_limit
from coterie.clients.queues.consumer import AsyncConsumer
from coterie.clients.queues.message import AsyncMessage

from support.processes import DEADLINE_S, eventually, until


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


def test_retry_delays_follow_their_list(q, run, monkeypatch):
    delays, settle = [], AsyncMessage._settle

    async def record(message, verb, delay_us, *rest):
        delays.append(delay_us)
        await settle(message, verb, delay_us, *rest)

    async def test(queue):
        async with queue.consume(lambda message: 1 / 0, retry_delay=[0, "2ms"]):
            await queue.join()

    monkeypatch.setattr(AsyncMessage, "_settle", record)
    q.configure(max_deliveries=3)
    run(test)
    assert delays[0] == 0 and len(delays) == 3
    assert all(2_000 <= delay_us <= 2_500 for delay_us in delays[1:])
    assert q.dead_causes() == {"ZeroDivisionError": 1}


def test_a_hung_thread_loses_its_slot_and_its_message(q, reported, hang):
    late = []

    @q.worker(time_limit=0.05, retry_delay=0)
    def worker(message):
        hang.wait()
        with pytest.raises(coterie.StaleLease):
            message.ack()
        late.append(message)

    with worker:
        until(q.dead_letters, "both attempts fail")
    hang.set()
    until(lambda: len(late) == 2 and not worker._limit.abandoned, "the handlers end")
    assert q.dead_causes() == {"TimeLimitExceeded": 1}
    assert reported == ["TimeLimitExceeded"] * 2


def test_too_many_hung_threads_end_the_consumer(q, reported, hang, monkeypatch):
    monkeypatch.setattr(time_limit, "ABANDONED_MAX", 1)
    worker = q.consume(lambda message: hang.wait(), time_limit=0.02, retry_delay=0)
    until(lambda: "CoterieError" in reported, "it ends")
    with pytest.raises(coterie.CoterieError, match="restart the process"):
        worker.join()


def test_tasks_that_run_on_are_abandoned_up_to_a_bound(run, monkeypatch):
    async def handle(message):
        with contextlib.suppress(asyncio.CancelledError):
            await asyncio.Event().wait()
        await asyncio.Event().wait()

    async def test(queue):
        with pytest.raises(coterie.CoterieError, match="restart the process"):
            await queue.consume(handle, time_limit=0.02, retry_delay=0).join()

    monkeypatch.setattr(time_limit, "ABANDONED_MAX", 1)
    monkeypatch.setattr(time_limit, "CLEANUP_S", 0.01)
    run(test)


def test_a_stopped_worker_starts_no_thread(q, reported, hang, monkeypatch):
    def handle(message):
        monkeypatch.setattr(time_limit.HandlerThread, "__init__", None)
        worker.stop()
        hang.wait()

    q.pause()
    worker = q.consume(handle, time_limit=0.3)
    q.resume()
    worker.join()
    assert reported == ["TimeLimitExceeded"]


def test_a_cancelled_task_cleans_up_before_its_retry(q, run, monkeypatch):
    failed = []

    async def test(queue):
        async def handle(message):
            try:
                async with message:
                    await asyncio.Event().wait()
            finally:
                await queue.resume()  # A write, which would follow the nack in the log.
                failed.append((await queue.stats())["failed"])

        async with queue.consume(handle, time_limit=0.02, retry_delay=0):
            await queue.join()

    monkeypatch.setattr(time_limit, "CLEANUP_S", DEADLINE_S)
    run(test)
    assert failed == [0, 1]
    assert q.dead_causes() == {"TimeLimitExceeded": 1}


@pytest.mark.slow
def test_an_overdue_task_keeps_its_lease_and_group_during_cleanup(q, run, monkeypatch):
    events = []

    async def test(queue):
        async def handle(message):
            events.append(message.body)
            if message.body == b"hangs":
                with contextlib.suppress(asyncio.CancelledError):
                    await asyncio.Event().wait()
                while 0 < (await queue.stats())["longest"] < 2:
                    pass
                with pytest.raises(coterie.StaleLease):
                    await message.ack()
                events.append("cleaned up")

        async with queue.consume(handle, concurrency=2, time_limit=0.1):
            await queue.join()

    monkeypatch.setattr(time_limit, "CLEANUP_S", DEADLINE_S)
    q.purge()
    q.configure(visibility=1, max_deliveries=1)
    for body in (b"hangs", b"next"):
        q.put(body, group="g")
    run(test)
    assert q.dead_causes() == {"TimeLimitExceeded": 1}
    assert events == [b"hangs", "cleaned up", b"next"]


def test_cancelling_a_limited_worker_releases_its_message(q, run):
    async def test(queue):
        worker = queue.consume(lambda message: asyncio.Event().wait(), time_limit=60)
        await eventually(lambda: queue._inbox.handling, "the job runs")
        worker._tasks[0].cancel()
        await eventually(lambda: not queue._inbox.handling, "the job ends")

    run(test)
    assert q.get().deliveries == 1


def test_a_freeze_before_a_jobs_task_runs_releases_its_message(q, run, monkeypatch):
    stale, handled = [], []
    handle = AsyncConsumer._handle

    def freeze_once(consumer, message):
        if not stale:
            stale.append(message)
            message._lease.certain_until = 0.0
        return handle(consumer, message)

    async def test(queue):
        async with queue.consume(handled.append):
            await queue.join()

    monkeypatch.setattr(AsyncConsumer, "_handle", freeze_once)
    run(test)
    [message] = handled
    assert message is not stale[0] and message.deliveries == 1


def test_a_freeze_before_a_jobs_thread_runs_releases_its_message(q, reported, monkeypatch):
    stale, handled = [], []
    run = time_limit.HandlerThread.run

    def freeze_once(thread, handle, message):
        if not stale:
            stale.append(message)
            message._lease.certain_until = 0.0
        run(thread, handle, message)

    def record_thread(core, receipt):
        threads.append(threading.current_thread().name)
        release(core, receipt)

    threads, release = [], AutomaticSettlements.release
    monkeypatch.setattr(AutomaticSettlements, "release", record_thread)
    monkeypatch.setattr(time_limit.HandlerThread, "run", freeze_once)
    with q.consume(handled.append, time_limit=60):
        q.join()
    [message] = handled
    assert message is not stale[0] and message.deliveries == 1 and not reported
    assert set(threads) <= {"coterie-client"}  # The core is not thread-safe.


@pytest.mark.slow
@pytest.mark.parametrize("hangs", [False, True])
def test_the_limit_of_a_thread_starts_with_its_handler(q, reported, hang, monkeypatch, hangs):
    handled, resumed, failed, waits = [], [], [], []
    remaining = time_limit.TimeLimit.remaining
    serve, error = time_limit.HandlerThread._serve, time_limit.TimeLimit.error

    def serve_late(thread):
        until(lambda: len(waits) > 1 or failed, "the worker has waited for a whole limit")
        resumed.append(time.monotonic())
        serve(thread)

    def handle(message):
        handled.append(message)
        if hangs:
            hang.wait()

    def record_wait(limit, message):
        waits.append(message)
        return remaining(limit, message)

    def record_failure(limit):
        failed.append(time.monotonic())
        return error(limit)

    monkeypatch.setattr(time_limit.HandlerThread, "_serve", serve_late)
    monkeypatch.setattr(time_limit.TimeLimit, "error", record_failure)
    monkeypatch.setattr(time_limit.TimeLimit, "remaining", record_wait)
    q.configure(max_deliveries=1)
    with q.consume(handle, time_limit=1):
        q.join()
    assert len(handled) == 1
    assert q.dead_causes() == ({"TimeLimitExceeded": 1} if hangs else {})
    assert not hangs or failed[0] - resumed[0] >= 1


def add_to_loop_clock(monkeypatch, jumps):
    loop = asyncio.get_running_loop()
    before = loop.time
    monkeypatch.setattr(loop, "time", lambda: before() + sum(jumps))


@pytest.mark.parametrize("hangs", [False, True])
def test_the_limit_of_a_task_starts_with_its_handler(q, run, monkeypatch, hangs):
    worked, jumps = [], []
    begin = AsyncConsumer._handle

    async def begin_late(consumer, message):
        jumps.append(2)  # A freeze, or another handler that blocks the loop.
        return await begin(consumer, message)

    async def handle(message):
        for _ in range(10):
            await asyncio.sleep(0)
        worked.append(message)
        if hangs:
            jumps.append(2)
            await asyncio.Event().wait()

    async def test(queue):
        add_to_loop_clock(monkeypatch, jumps)
        async with queue.consume(handle, time_limit=1):
            await queue.join()

    monkeypatch.setattr(AsyncConsumer, "_handle", begin_late)
    q.configure(max_deliveries=1)
    run(test)
    assert len(worked) == 1
    assert q.dead_causes() == ({"TimeLimitExceeded": 1} if hangs else {})


@pytest.mark.parametrize("limit", [1e-6, 60])
def test_a_job_that_settles_is_not_polled_and_reports_its_error(run, reported, monkeypatch, limit):
    polls, remaining = [], time_limit.TimeLimit.remaining

    async def cancel_while_settling(message, kind, *error):
        if kind is not ZeroDivisionError:
            return
        for _ in range(100):
            await asyncio.sleep(0)
        message._worker.cancel()
        await asyncio.Event().wait()

    async def test(queue):
        with pytest.raises(coterie.CoterieError, match="cancelled"):
            await queue.consume(lambda message: 1 / 0, time_limit=limit).join()

    def count_poll(*arguments):
        polls.append(None)
        return remaining(*arguments)

    monkeypatch.setattr(AsyncMessage, "__aexit__", cancel_while_settling)
    monkeypatch.setattr(time_limit.TimeLimit, "remaining", count_poll)
    run(test)
    assert len(polls) == 1 and reported == ["ZeroDivisionError"]


@pytest.mark.slow
def test_a_greenlet_begins_under_any_limit():
    program = """
from gevent import monkey
monkey.patch_all(queue=False)
import time
from coterie.clients.queues.time_limit import HandlerThread, TimeLimit
HandlerThread(TimeLimit(1e-9, 1, time.monotonic)).run(print, "began")
"""
    command = [sys.executable, "-P", "-c", program]
    assert subprocess.check_output(command, text=True, timeout=DEADLINE_S) == "began\n"
