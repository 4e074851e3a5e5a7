"""Feeds a worker from its queues, either until it is stopped or until no task is ready."""

from __future__ import annotations

import contextlib
import threading
import time
from collections.abc import Callable, Iterator
from concurrent.futures import Future
from functools import partial

from django import db  # type: ignore[import-untyped]

from ...errors import CoterieError, Empty, StaleLease
from ...queues.consumer import Consumer
from .._shared.workers.jobs import Source
from .._shared.workers.upkeep import Upkeep
from .._shared.workers.waiting import OUTAGE_ERRORS, WORKER, in_thread, logger
from .cancelled import end_cancelled
from .options import limits_of
from .records import COPIES
from .schedules import Schedules
from .selection import Selection
from .worker import Worker

POLL_S = 0.2
LOOK_EVERY_S = 2.0
"""For new queues, and for tasks that were left in the outbox."""


class Runner:
    """`announce` gets the names of the queues that it begins to run."""

    def __init__(
        self,
        worker: Worker,
        selection: Selection,
        schedules: Schedules,
        threads: int,
        announce: Callable[[list[str]], None],
    ) -> None:
        self.is_stopped = False
        """A signal handler may set it. The running tasks then finish."""
        self._worker = worker
        self._selection = selection
        self._schedules = schedules
        self._threads = threads
        self._announce = announce
        self._sources: dict[str, Source] = {}
        self._upkeeps: list[Upkeep] = []

    def serve(self) -> None:
        """Run each queue on threads of its own."""
        consumers: dict[Consumer, Future[None]] = {}
        has_ended = threading.Event()
        for database in self._worker.backend.databases.in_use():  # One may hang.
            in_thread(partial(self._send_leftovers, database, has_ended))
        look_at = 0.0
        try:
            while self._goes_on() and not any(end.done() for end in consumers.values()):
                if time.monotonic() >= look_at:
                    self._consume_new_queues(consumers)
                    look_at = time.monotonic() + LOOK_EVERY_S
                self._worker.is_spent.wait(POLL_S)
        finally:
            has_ended.set()
            for upkeep in self._upkeeps:
                upkeep.stop()
            for consumer in consumers:
                consumer.stop()
            for end in consumers.values():
                end.result()

    def drain(self) -> None:
        """Run the tasks that are due, and those that they send, also on the calling thread."""
        while self._goes_on():
            started = self._worker.started
            sent = self._worker.backend.send_leftovers(everything=True)
            WORKER.call(self._selection.discover)
            WORKER.call(lambda: list(self._open_new_queues()))
            others = [in_thread(self._help) for _ in range(self._threads - 1)]
            try:
                self._run_ready()
            finally:
                for other in others:
                    other.result()
            if not sent and self._worker.started == started:
                return

    def _goes_on(self) -> bool:
        """Raises once too many threads are overdue, as each may hold a database connection."""
        if self._worker.overdue_threads() >= self._threads * max(len(self._sources), 1):
            raise CoterieError("too many tasks run on beyond their time limit; restart the worker")
        return not (self.is_stopped or self._worker.is_spent.is_set())

    def _open_new_queues(self) -> Iterator[Source]:
        """Raises in an outage. The next call goes on with the queues that are left."""
        backend = self._worker.backend
        names = [name for name in self._selection.names if name not in self._sources]
        for name in names:
            limits = limits_of(backend.settings, name)
            self._sources[name] = Source(backend.site, name, COPIES, **limits)
            yield self._sources[name]
        if names:
            self._announce(names)

    def _consume_new_queues(self, consumers: dict[Consumer, Future[None]]) -> None:
        """It waits out no outage, so that the worker can be stopped during one."""
        backend = self._worker.backend
        try:
            self._selection.discover()
            for source in self._open_new_queues():
                handle = partial(self._worker.handle, source)
                consumer = source.queue.consume(handle, concurrency=self._threads)
                consumers[consumer] = in_thread(consumer.join)
                end = partial(end_cancelled, backend.store)
                self._upkeeps.append(Upkeep(backend.site, source.label, self._schedules, end))
        except OUTAGE_ERRORS as error:
            logger.warning("Waiting for the cluster: %s", error)

    def _send_leftovers(self, database: str, has_ended: threading.Event) -> None:
        while not has_ended.is_set():
            try:
                self._worker.backend.send_leftovers(database=database)
            except Exception:
                logger.exception("The outbox was not sent, and will be tried again")
            with contextlib.suppress(db.Error):
                db.close_old_connections()  # A task may need this thread's place in a pool.
            has_ended.wait(LOOK_EVERY_S)

    def _help(self) -> None:
        try:
            self._run_ready()
        finally:
            db.connections.close_all()

    def _run_ready(self) -> None:
        """The queues take turns, until a whole round finds nothing."""
        while sum(self._goes_on() and self._run_next(one) for one in self._sources.values()):
            pass

    def _run_next(self, source: Source) -> bool:
        try:
            message = WORKER.call(source.queue.get_nowait)
        except Empty:
            return False
        with contextlib.suppress(StaleLease), message:
            self._worker.handle(source, message)
        return True
