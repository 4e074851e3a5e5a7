"""A failed job's report names its message, and says what becomes of that."""

import asyncio
import contextlib
import io
import queue
import re
import threading

import pytest

import coterie

from support.processes import DEADLINE_S, until

ERROR = ValueError("no such customer")


def fail(message):
    raise ERROR


def test_the_default_report_does_not_look_like_a_dead_thread(client, name, monkeypatch, capsys):
    monkeypatch.setattr(threading, "excepthook", threading.__excepthook__)
    jobs = client.queue(name, max_deliveries=2)
    start = f"coterie: the handler of message {jobs.put(b'')} of queue {name!r} failed on attempt"
    with jobs.consume(lambda _: 1 / 0, retry_delay=0.01):
        until(lambda: jobs.stats()["dead"], "the message is dead")
    text = capsys.readouterr().err
    assert f"{start} 1; the message will be retried in 0.01 s\nTraceback" in text
    assert f"{start} 2; that was the last, so the message becomes a dead letter\n" in text
    assert "ZeroDivisionError" in text and "Exception in thread" not in text


def test_a_consumer_outlasts_a_full_log(client, name, monkeypatch):
    monkeypatch.setattr(threading, "excepthook", threading.__excepthook__)
    jobs = client.queue(name, max_deliveries=2)
    jobs.put(b"")
    with (
        io.TextIOWrapper(io.FileIO("/dev/full", "w"), write_through=True) as log,
        contextlib.redirect_stderr(log),
        jobs.consume(lambda _: 1 / 0, retry_delay=0.01),
    ):
        until(lambda: jobs.stats()["dead"], "both attempts have run")


@pytest.mark.parametrize("is_closed", [False, True])
def test_a_report_that_cannot_be_printed_ends_no_consumer(client, name, monkeypatch, is_closed):
    monkeypatch.setattr(threading, "excepthook", threading.__excepthook__)
    jobs, log = client.queue(name, max_deliveries=2), io.TextIOWrapper(io.BytesIO(), "ascii")
    jobs.put(b"")
    if is_closed:
        log.close()
    with contextlib.redirect_stderr(log), jobs.consume(lambda _: {}["é"], retry_delay=0.01):
        until(lambda: jobs.stats()["dead"], "both attempts have run")
    assert is_closed or rb"KeyError: '\xe9'" in log.buffer.getvalue()


@pytest.mark.parametrize(
    ("first", "ttl", "fate"),
    [
        (lambda jobs, message: None, None, r"will be retried in [\d.]+ s"),
        (lambda jobs, message: None, 600, "expires before its next attempt"),
        (lambda jobs, message: message.ack(), None, "was already settled"),
        (lambda jobs, message: jobs.delete(), None, "delivered again or is gone"),
    ],
)
def test_a_programs_hook_gets_the_error_with_one_note(client, name, monkeypatch, first, ttl, fate):
    jobs, reports = client.queue(name), queue.Queue()
    monkeypatch.setattr(threading, "excepthook", reports.put)
    jobs.put(b"", ttl=ttl)
    with jobs.consume(lambda message: fail(first(jobs, message)), retry_delay=900):
        assert reports.get(timeout=DEADLINE_S).exc_value is ERROR
    [note] = [note for note in ERROR.__notes__ if "attempt 1" in note]
    assert name in note and re.search(f"{fate}$", note)


@pytest.mark.parametrize("handler", [fail, lambda _: asyncio.Event().wait()], ids=["error", "hang"])
def test_an_async_job_has_the_same_report(cluster, name, handler):
    async def first_report():
        reports = asyncio.Queue()
        asyncio.get_running_loop().set_exception_handler(lambda _, found: reports.put_nowait(found))
        async with coterie.AsyncClient(cluster.endpoints) as client:
            jobs = client.queue(name)
            await jobs.put(b"")
            async with jobs.consume(handler, retry_delay=900, time_limit=0.1):
                return (await asyncio.wait_for(reports.get(), DEADLINE_S))["message"]

    text = asyncio.run(first_report())
    report, delay_s, _ = text.rsplit(" ", 2)
    assert report.endswith(f"{name!r} failed on attempt 1; the message will be retried in")
    assert 900 <= float(delay_s) <= 1_125


def test_jobs_that_fail_together_are_retried_apart(client, name, monkeypatch):
    jobs, reports = client.queue(name), queue.Queue()
    monkeypatch.setattr(threading, "excepthook", reports.put)
    jobs.put_many([b""] * 50)
    with jobs.consume(lambda _: 1 / 0, retry_delay=100):
        notes = [reports.get(timeout=DEADLINE_S).exc_value.__notes__[0] for _ in range(50)]
    delays_s = sorted(float(note.split()[-2]) for note in notes)
    assert 100 <= delays_s[0] < 110 and 115 < delays_s[-1] <= 125


def test_a_release_with_a_delay_uses_up_no_delivery(client, name):
    jobs = client.queue(name, max_deliveries=1)
    jobs.put(b"")
    jobs.get(timeout=DEADLINE_S).release(delay=0.01)
    message = jobs.get(timeout=DEADLINE_S)
    assert message.deliveries == 1
    message.release(delay="1h")
    assert {"delayed": 1, "failed": 0}.items() <= jobs.stats().items()
