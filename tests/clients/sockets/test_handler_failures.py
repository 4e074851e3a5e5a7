"""Whatever a handler does counts against its message, and no worker ends without a word."""

import asyncio
import threading

import pytest

import coterie
from coterie.clients.runtime.threads import WORKERS_MAX, run_callbacks

from support.processes import DEADLINE_S, until


def test_join_raises_the_error_that_ended_a_thread(client, name, monkeypatch):
    reported = []
    monkeypatch.setattr(threading, "excepthook", reported.append)
    monkeypatch.setattr("coterie.clients.core.queues.receivers.RECEIVERS_MAX", 1)
    consumer = client.queue(name).consume(print, concurrency=2)
    with pytest.raises(coterie.Busy):
        consumer.join()
    with pytest.raises(KeyError) as raised, consumer:
        raise KeyError
    assert raised.value.__notes__[0].startswith("Busy")
    assert [failure.exc_type for failure in reported] == [coterie.Busy]


@pytest.mark.parametrize("error", [SystemExit, asyncio.CancelledError])
def test_callbacks_that_exit_do_not_keep_others_from_running(monkeypatch, error):
    reported, done = [], threading.Event()
    monkeypatch.setattr(threading, "excepthook", reported.append)
    before = set(threading.enumerate())

    def fail():
        raise error

    run_callbacks([fail] * WORKERS_MAX + [done.set])
    assert done.wait(DEADLINE_S)
    until(lambda: reported and set(threading.enumerate()) <= before, "the workers have ended")
