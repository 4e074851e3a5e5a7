"""Stores a Celery result at a chosen moment of the wait for it."""

import time

from coterie.clients.contrib.celery.announcements import FIRST_PAUSES_S

TIMEOUT_S = 20


def result_after_reads(app, reads, state="SUCCESS"):
    """Store the task "a" at a read of its caller, and return the state that the caller gets.
    It subscribes after read 1, so the quick reads before that count as 0 or less."""
    backend, done = app.backend, []
    backend.forget("a")

    def on_read():
        done.append(None)
        if len(done) == len(FIRST_PAUSES_S) + reads:
            backend.store_result("a", 1 if state == "SUCCESS" else KeyError(), state)

    began = time.monotonic()
    meta = backend.wait_for("a", TIMEOUT_S, interval=None, on_interval=on_read)
    assert time.monotonic() - began < TIMEOUT_S, "only the last read found the result"
    return meta["status"]
