"""Runs the tasks of a backend, and records what becomes of each."""

from __future__ import annotations

import contextlib
import threading
from concurrent import futures
from typing import Any

from django.utils import timezone  # type: ignore[import-untyped]

from ...errors import CoterieError, Full, TooLarge
from ...queues.jitter import with_jitter
from ...queues.message import Message
from ...queues.time_limit import CLEANUP_S, TimeLimit
from ..workers.jobs import Job, Put, Source, describe
from ..workers.waiting import ROOM_WAIT_S, WORKER, Patience, logger
from .api import normalize_json
from .backend import CoterieBackend, seconds_until_due
from .deaths import WorkerLost
from .event_loop import SharedLoop
from .records import Record
from .task_thread import TaskThread

RETRY_DELAY_MAX_S = 3_600


class Worker:
    """Handles the messages of any queue, on its callers' threads.

    It starts at most `max_tasks` attempts. `in_transaction` is that of `TaskThread`.
    """

    def __init__(
        self, backend: CoterieBackend, max_tasks: int | None, *, in_transaction: bool = False
    ) -> None:
        self.backend = backend
        self.started = 0
        self.is_spent = threading.Event()
        """Set once it has started `max_tasks` attempts."""
        self._max_tasks = max_tasks
        self._in_transaction = in_transaction
        self._exceeded: list[TimeLimit] = []
        self._mutex = threading.Lock()
        self._loop = SharedLoop()

    def overdue_threads(self) -> int:
        """How many threads run on beyond their time limit. Only an exit ends them."""
        with self._mutex:
            self._exceeded = [limit for limit in self._exceeded if limit.abandoned]
            return len(self._exceeded)

    def close(self) -> None:
        futures.wait([self._loop.close()], CLEANUP_S)

    def handle(self, source: Source, message: Message) -> None:
        job = Job(message, source)
        job.load()
        try:
            record = Record.decode(job.body)
            delay_s = seconds_until_due(record)
        except Exception as error:
            job.pass_on(f"DecodeError: {describe(error)}")
            return
        if not record.is_for(self.backend.alias):
            job.pass_on(f"OtherBackend: the task needs a worker with --backend {record.backend}")
            return
        stored = self.backend.find(record.id) if self.backend.supports_get_result else None
        if (stored and stored.status == "SUCCESSFUL") or self.backend.is_duplicate(record):
            job.ack()
        elif delay_s > 1:
            job.retry(Put.of(job.body, delay_s, record.priority))
        elif not job.may_start():
            job.release()
        else:
            if stored:
                record.take_history(stored)
            self._start(job, record)

    def _start(self, job: Job, record: Record) -> None:
        """Run the task, unless this worker cannot or may not."""
        try:
            task = record.to_result(self.backend.alias).task
        except Exception as error:
            if not job.pass_on(describe(error)):
                record.add_error(error)
                with contextlib.suppress(Full, TooLarge):
                    self._store_end(record, "FAILED", room_s=0)
            return
        if not self._count_start():
            job.release()
            return
        limit_s = self._option(task, "time_limit")
        thread = TaskThread(
            type(self.backend), self._loop, limit_s, in_transaction=self._in_transaction
        )
        with contextlib.closing(thread):
            self._attempt(job, record, thread, retries=self._option(task, "retries"))
        if thread.limit is not None and thread.limit.abandoned:
            with self._mutex:
                self._exceeded.append(thread.limit)

    def _count_start(self) -> bool:
        with self._mutex:
            if self.is_spent.is_set():
                return False
            self.started += 1
            if self.started == self._max_tasks:
                self.is_spent.set()
            return True

    def _option(self, task: Any, name: str) -> float:
        own = getattr(task, name, None)
        return self.backend.numbers[name.upper()] if own is None else float(own)

    def _attempt(self, job: Job, record: Record, thread: TaskThread, retries: float) -> None:
        """Run the task and settle its job."""
        may_retry = False
        try:
            _refuse_if_lost(job, record)
            self._store_start(job, record)
            if not job.may_start():  # The write may have waited out an outage.
                job.release()
                return
            may_retry = record.failures < retries
            value = thread.call(record.to_result(self.backend.alias))
            may_retry = False  # Its work is done, whatever becomes of its value.
            record.value = normalize_json(value)
            self._store_end(record, "SUCCESSFUL", ROOM_WAIT_S)
        except BaseException as error:
            record.value = None
            record.add_error(error)
            if may_retry:
                self._retry(job, record, error)
            else:
                self._fail(job, record, error, thread)
        else:
            logger.info("Task %s (%s) has succeeded", record.id, record.path)
            thread.finish(record.to_result(self.backend.alias), None)
            job.ack()

    def _retry(self, job: Job, record: Record, error: BaseException) -> None:
        record.status = "READY"
        first_s = self.backend.numbers["RETRY_DELAY"]
        doubled_s = first_s * 2 ** min(record.failures - 1, 30)
        delay_s = with_jitter(max(first_s, min(doubled_s, RETRY_DELAY_MAX_S)), job.message.token)
        text = "Task %s (%s) runs again in %.1f s"
        logger.warning(text, record.id, record.path, delay_s, exc_info=error)
        with contextlib.suppress(Full, TooLarge):
            self.backend.store(record, WORKER, delay_s)
        job.retry(Put.of(record.encode(), delay_s, record.priority), describe(error))

    def _fail(self, job: Job, record: Record, error: BaseException, thread: TaskThread) -> None:
        logger.error("Task %s (%s) has failed", record.id, record.path, exc_info=error)
        with contextlib.suppress(CoterieError):  # The dead letter then tells its readers.
            self._store_end(record, "FAILED", room_s=0)
        try:
            job.reject(describe(error))  # First, or the signal's receivers would read a redrive.
        finally:
            thread.finish(record.to_result(self.backend.alias), error)

    def _store_start(self, job: Job, record: Record) -> None:
        record.status = "RUNNING"
        record.message_id = job.message.id
        record.deliveries = job.message.deliveries
        record.times["last_attempted_at"] = timezone.now().isoformat()
        record.times.setdefault("started_at", record.times["last_attempted_at"])
        record.worker_ids.append(self.backend.site.client.name)
        with contextlib.suppress(Full, TooLarge):
            self.backend.store(record, WORKER)

    def _store_end(self, record: Record, status: str, room_s: float) -> None:
        record.status = status
        record.times["finished_at"] = timezone.now().isoformat()
        try:
            self.backend.store(record, WORKER)
        except Full:
            record.drop_tracebacks()
            self.backend.store(record, Patience(True, room_s))


def _refuse_if_lost(job: Job, record: Record) -> None:
    """Use the last delivery to report a task that has ended its workers, as one more would not."""
    earlier = job.message.deliveries - 1
    is_retry = (record.message_id, record.deliveries) == (job.message.id, earlier)
    if job.is_last and earlier and not is_retry:
        raise WorkerLost(f"it was not finished in {earlier} deliveries")
