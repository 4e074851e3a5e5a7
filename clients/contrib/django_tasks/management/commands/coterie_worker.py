"""The command that runs tasks. It leaves its process as it found it, so a test can call it."""

from __future__ import annotations

import argparse
import contextlib
import logging
import os
import signal
import threading
from collections.abc import Iterator
from concurrent import futures
from typing import Any

from django import db  # type: ignore[import-untyped]
from django.core.management.base import BaseCommand, CommandError  # type: ignore[import-untyped]
from django.utils.autoreload import run_with_reloader  # type: ignore[import-untyped]

from .....errors import CoterieError
from ...._shared.hooks import MissingHook
from ...._shared.workers.waiting import WORKER, in_thread, logger
from ...api import task_backends
from ...backend import CoterieBackend
from ...runner import Runner
from ...schedules import Schedules
from ...selection import Selection
from ...worker import Worker

THREADS = 4
STOP_SIGNALS = (signal.SIGTERM, signal.SIGINT)
LOG_LEVELS = (logging.ERROR, logging.WARNING, logging.INFO, logging.DEBUG)
"""By verbosity."""


class Command(BaseCommand):  # type: ignore[misc]
    help = "Runs the tasks of a coterie backend. On SIGTERM or Ctrl-C, running tasks finish."

    def add_arguments(self, parser: Any) -> None:
        add = parser.add_argument
        add("--backend", default="default", help="Its alias in TASKS.")
        add("--queue", action="append", help="Names with commas between, or * (the default).")
        add("--queue-name", action="append", help="The same as --queue.")
        add("--exclude-queues", action="append", help="Names with commas between.")
        add("--threads", type=int, help=f"Default: {THREADS} for each queue, or 1 with --batch.")
        add("--max-tasks", type=int, help="Exit after this many attempts.")
        add("--batch", action="store_true", help="Exit once no task is due.")
        add("--reload", action=argparse.BooleanOptionalAction, help="Restart when code changes.")

    def handle(self, backend: str, batch: bool, **options: Any) -> None:
        found = task_backends[backend] if backend in task_backends.settings else None
        if not isinstance(found, CoterieBackend):
            raise CommandError(f"TASKS[{backend!r}] is not a CoterieBackend; pass --backend")
        for name in ("threads", "max_tasks"):
            if options[name] is not None and options[name] < 1:
                raise CommandError(f"--{name.replace('_', '-')} must be 1 or more")
        if batch and options["reload"]:
            raise CommandError("--batch exits, so it cannot reload; remove one of the two")
        try:
            wanted = _names(options["queue"]) + _names(options["queue_name"])
            excluded = _names(options["exclude_queues"])
            schedules = Schedules(backend, found.settings["SCHEDULES"])
            selection = Selection(found, wanted, excluded, schedules.queue_names)
            with _logging(self.stderr, options["verbosity"]), _waiting_out_outages():
                self._work(found, selection, schedules, batch, options)
        except (CoterieError, MissingHook, ValueError) as error:
            raise CommandError(error) from error

    def _work(
        self,
        backend: CoterieBackend,
        selection: Selection,
        schedules: Schedules,
        batch: bool,
        options: dict[str, Any],
    ) -> None:
        def announce(names: list[str]) -> None:
            if options["verbosity"]:
                self.stdout.write(f"Running the tasks of {', '.join(names)}")

        threads = options["threads"] or (1 if batch else THREADS)
        is_atomic = any(one.in_atomic_block for one in db.connections.all(initialized_only=True))
        worker = Worker(backend, options["max_tasks"], in_transaction=batch and is_atomic)
        runner = Runner(worker, selection, schedules, threads, announce)
        with contextlib.closing(worker):
            worker.loop.check_hooks()
            if options["reload"]:
                _serve_with_reloader(runner)
                return
            with _stopping_on_signals(runner):
                (runner.drain if batch else runner.serve)()


def _names(given: str | list[str] | None) -> list[str]:
    """`call_command` may pass one string in place of a list."""
    text = given if isinstance(given, str) else ",".join(given or ())
    return [name.strip() for name in text.split(",") if name.strip()]


@contextlib.contextmanager
def _logging(stream: Any, verbosity: int) -> Iterator[None]:
    """Print the worker's log, unless the site's `LOGGING` handles it."""
    if logger.hasHandlers():
        yield
        return
    handler, level = logging.StreamHandler(stream), logger.level
    logger.addHandler(handler)
    logger.setLevel(LOG_LEVELS[verbosity])
    try:
        yield
    finally:
        logger.removeHandler(handler)
        logger.setLevel(level)


@contextlib.contextmanager
def _waiting_out_outages() -> Iterator[None]:
    before = CoterieBackend.patience
    CoterieBackend.patience = WORKER
    try:
        yield
    finally:
        CoterieBackend.patience = before


@contextlib.contextmanager
def _stopping_on_signals(runner: Runner) -> Iterator[None]:
    if threading.current_thread() is not threading.main_thread():  # Only that one gets signals.
        yield
        return

    def stop(*_: object) -> None:
        runner.is_stopped = True
        for number in STOP_SIGNALS:  # A second signal ends the process at once.
            signal.signal(number, signal.SIG_DFL)

    def let_child_be_terminated() -> None:
        if signal.getsignal(signal.SIGTERM) is stop:
            signal.signal(signal.SIGTERM, signal.SIG_DFL)

    before = {number: signal.signal(number, stop) for number in STOP_SIGNALS}
    os.register_at_fork(after_in_child=let_child_be_terminated)
    try:
        yield
    finally:
        for number, handler in before.items():
            signal.signal(number, handler)


def _serve_with_reloader(runner: Runner) -> None:
    """The reloader takes the main thread and the signals, and ends by raising SystemExit."""
    serving: list[futures.Future[None]] = []

    def serve() -> None:
        serving.append(in_thread(runner.serve))
        futures.wait(serving)
        if not runner.is_stopped:
            signal.raise_signal(signal.SIGTERM)

    try:
        run_with_reloader(serve)
    finally:
        runner.is_stopped = True
        for one in serving:
            one.result()
