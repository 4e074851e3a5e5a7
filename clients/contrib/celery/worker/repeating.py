# mypy: allow-untyped-calls, disable-error-code="import-untyped"
"""Runs the threads of a worker that repeat its site's deferred writes (deferred.py)."""

from __future__ import annotations

import threading
from functools import partial
from typing import Any

from celery import bootsteps

from ..backend import Backend
from ..deferred import TASKS, Deferred
from ..transport import Transport


def _send(app: Any, queue: str, body: bytes) -> None:
    with app.pool.acquire(block=True) as connection:
        connection.default_channel.put_deferred(queue, body)


class Repeating(bootsteps.StartStopStep):  # type: ignore[misc]
    requires = ("celery.worker.components:Pool",)

    def start(self, parent: Any) -> None:
        app, self._stopped = parent.app, threading.Event()
        with app.connection_for_write() as connection:
            if isinstance(connection.transport, Transport):
                self._run(Deferred(connection.transport.site(), TASKS), partial(_send, app))
        backends = (task.backend for task in app.tasks.values())
        queues = {
            (backend.url, deferred.queue.name): (deferred, backend.store_deferred)
            for backend in backends
            if isinstance(backend, Backend)
            for deferred in (backend.deferred_results, backend.deferred_chords)
        }
        for deferred, write in queues.values():
            self._run(deferred, write)

    def _run(self, deferred: Deferred, write: Any) -> None:
        run = partial(deferred.repeat_until, self._stopped, write)
        threading.Thread(target=run, name="coterie-deferred", daemon=True).start()

    def close(self, parent: Any) -> None:
        if stopped := getattr(self, "_stopped", None):  # A worker may stop before this step starts.
            stopped.set()


def install(app: Any) -> None:
    app.steps["worker"].add(Repeating)
