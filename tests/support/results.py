"""Stores a Celery result at a chosen moment of the wait for it."""

import time

TIMEOUT_S = 20


def result_after_reads(app, reads, state="SUCCESS"):
    """Store the task "a" once its caller has read it `reads` times. Return the state it gets."""
    backend, done = app.backend, []
    backend.forget("a")

    def on_read():
        done.append(None)
        if len(done) == reads:
            backend.store_result("a", 1 if state == "SUCCESS" else KeyError(), state)

    began = time.monotonic()
    meta = backend.wait_for("a", TIMEOUT_S, interval=None, on_interval=on_read)
    assert time.monotonic() - began < TIMEOUT_S, "only the last read found the result"
    return meta["status"]
