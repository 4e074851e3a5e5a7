"""The command that runs tasks until SIGTERM or Ctrl-C."""

from __future__ import annotations

import os
import signal
from concurrent import futures
from functools import partial
from typing import Any

from django.core.management.base import BaseCommand, CommandError  # type: ignore[import-untyped]
from django.tasks import task_backends  # type: ignore[import-untyped]

from .....errors import CoterieError
from ....workers.jobs import Source
from ....workers.waiting import WORKER, in_thread
from ...backend import CoterieBackend
from ...worker import Worker

POLL_S = 0.2


def _handle_signals(handler: Any) -> None:
    signal.signal(signal.SIGTERM, handler)
    signal.signal(signal.SIGINT, handler)


class Command(BaseCommand):  # type: ignore[misc]
    help = "Runs the tasks of a coterie backend. On SIGTERM or Ctrl-C, running tasks finish."

    def add_arguments(self, parser: Any) -> None:
        parser.add_argument("--backend", default="default", help="Its alias in TASKS.")
        parser.add_argument("--queue", action="append", help="May repeat. Default: all QUEUES.")
        parser.add_argument("--threads", type=int, default=4, help="For each queue. Default: 4.")

    def handle(self, backend: str, queue: list[str] | None, threads: int, **_: Any) -> None:
        found = task_backends[backend] if backend in task_backends.settings else None
        if not isinstance(found, CoterieBackend):
            raise CommandError(f"TASKS[{backend!r}] is not a CoterieBackend; pass --backend")
        names = sorted(set(queue or found.queues or ["default"]))
        if found.queues and not found.queues.issuperset(names):
            raise CommandError(f"--queue must be one of {', '.join(sorted(found.queues))}")
        if threads < 1:
            raise CommandError("--threads must be 1 or more")
        CoterieBackend.patience = WORKER
        try:
            self._work(found, names, threads)
        except CoterieError as error:
            raise CommandError(error) from error

    def _work(self, backend: CoterieBackend, names: list[str], threads: int) -> None:
        worker = Worker(backend, overdue_max=threads * len(names))
        sources = [
            WORKER.call(partial(Source, backend.site, one, "tasks.retries")) for one in names
        ]
        signals: list[int] = []
        _handle_signals(lambda received, _: signals.append(received))
        os.register_at_fork(after_in_child=partial(signal.signal, signal.SIGTERM, signal.SIG_DFL))
        consumers = [
            source.queue.consume(partial(worker.handle, source), concurrency=threads)
            for source in sources
        ]
        self.stdout.write(f"Running the tasks of {', '.join(names)}")
        ends = [in_thread(consumer.join) for consumer in consumers]
        while not (signals or worker.is_exhausted.is_set() or any(one.done() for one in ends)):
            futures.wait(ends, POLL_S)
        _handle_signals(signal.SIG_DFL)  # A second signal ends the process at once.
        for consumer in consumers:
            consumer.stop()
        for end in ends:
            end.result()
        if worker.is_exhausted.is_set():
            raise CommandError("too many tasks run on beyond their time limit; restart the worker")
