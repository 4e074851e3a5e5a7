"""Runs the tasks of a backend, and records what becomes of each."""

from __future__ import annotations

import contextlib
import copy
import threading
import time
from concurrent import futures
from functools import partial
from typing import Any

from django.utils import timezone  # type: ignore[import-untyped]

from ...errors import CoterieError, Full, TooLarge
from ...queues.jitter import with_jitter
from ...queues.message import Message
from ...queues.time_limit import CLEANUP_S, TimeLimit
from .._shared.workers.jobs import DELAY_MAX_S, Job, Source, describe
from .._shared.workers.waiting import WORKER, logger
from .api import normalize_json
from .backend import CoterieBackend
from .deaths import WorkerLost
from .event_loop import SharedLoop
from .migration.claims import Claims
from .migration.tasks import extended_due_at, is_earlier
from .records import Record, time_text
from .schedules import as_run
from .snooze import Snooze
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
        self.loop = SharedLoop()

    def overdue_threads(self) -> int:
        """How many threads run on beyond their time limit. Only an exit ends them."""
        with self._mutex:
            self._exceeded = [limit for limit in self._exceeded if limit.abandoned]
            return len(self._exceeded)

    def close(self) -> None:
        futures.wait([self.loop.close()], CLEANUP_S)

    def handle(self, source: Source, message: Message) -> None:
        job = Job(message, source)
        job.load()
        try:
            record = Record.decode(job.body)
            as_run(record, message)
            extended = extended_due_at(record, message)
        except Exception as error:
            job.pass_on(f"DecodeError: {describe(error)}")
            return
        if not record.is_for(self.backend.alias):
            job.pass_on(f"OtherBackend: the task needs a worker with --backend {record.backend}")
            return
        if WORKER.call(partial(self._is_void, job, record)):
            job.ack()
        elif extended and extended > time.time():
            job.release(min(extended - time.time(), DELAY_MAX_S))
        elif not job.may_start():
            job.release()
        else:
            if message.due_at != message.enqueued_at and not (extended or record.worker_ids):
                record.run_after = time_text(message.due_at)  # It may have been rescheduled.
            if job.is_redriven:
                record.uncounted_errors = len(record.errors)
            self._start(job, record)

    def _is_void(self, job: Job, record: Record) -> bool:
        if self.backend.store.is_void(job.message.id, record):
            return True
        return Claims(self.backend.site).is_void(job.body, claim=True)

    def _start(self, job: Job, record: Record) -> None:
        """Run the task, unless this worker cannot or may not."""
        try:
            task = record.to_result(self.backend.alias).task
        except Exception as error:
            if not job.pass_on(describe(error)) and self._load_history(job, record):
                record.add_error(error)
                record.is_rejected = True
                with contextlib.suppress(Full, TooLarge):
                    self._store_end(record, "FAILED")
            return
        if not self._count_start():
            job.release()
            return
        limit_s = self._option(task, "time_limit")
        thread = TaskThread(
            type(self.backend), self.loop, limit_s, in_transaction=self._in_transaction
        )
        with contextlib.closing(thread):
            if lost := _lost(job):
                self._fail_unstarted(job, record, lost, thread)
            elif started := self._store_start(job, record):
                self._attempt(job, started, thread, retries=self._option(task, "retries"))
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
        return float(self.backend.settings[name.upper()] if own is None else own)

    def _attempt(self, job: Job, record: Record, thread: TaskThread, retries: float) -> None:
        """Run the task and settle its job."""
        may_retry = record.failures < retries
        try:
            value = thread.call(record.to_result(self.backend.alias))
            may_retry = False  # Its work is done, whatever becomes of its value.
            record.value = normalize_json(value)
            self._store_end(record, "SUCCESSFUL")
        except Snooze as snooze:
            self._snooze(job, record, snooze.seconds)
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
        first_s = self.backend.settings["RETRY_DELAY"]
        doubled_s = first_s * 2 ** min(record.failures - 1, 30)
        delay_s = with_jitter(max(first_s, min(doubled_s, RETRY_DELAY_MAX_S)), job.message.token)
        text = "Task %s (%s) runs again in %.1f s"
        logger.warning(text, record.id, record.path, delay_s, exc_info=error)
        self._store_wait(record, delay_s)
        job.retry(record.encode(), delay_s, describe(error))

    def _snooze(self, job: Job, record: Record, delay_s: float) -> None:
        record.worker_ids.pop()
        logger.info("Task %s (%s) snoozes for %.1f s", record.id, record.path, delay_s)
        self._store_wait(record, delay_s)
        job.release(delay_s)

    def _fail(self, job: Job, record: Record, error: BaseException, thread: TaskThread) -> None:
        logger.error("Task %s (%s) has failed", record.id, record.path, exc_info=error)
        with contextlib.suppress(CoterieError):  # The dead letter then tells its readers.
            self._store_end(record, "FAILED")
        try:
            job.reject(describe(error))
            with contextlib.suppress(CoterieError):
                self.backend.store.note_rejection(record)
        finally:
            thread.finish(record.to_result(self.backend.alias), error)

    def _fail_unstarted(
        self, job: Job, record: Record, error: Exception, thread: TaskThread
    ) -> None:
        if self._load_history(job, record):
            record.add_error(error)
            self._fail(job, record, error, thread)
        else:
            job.ack()

    def _load_history(self, job: Job, record: Record) -> bool:
        """Add the stored attempts to a task that will not run. Return False if one succeeded."""
        record.message_id = job.message.id
        if stored := WORKER.call(partial(self.backend.store.read, record.id)):
            record.take_history(stored)
        return not stored or stored.status != "SUCCESSFUL"

    def _store_start(self, job: Job, record: Record) -> Record | None:
        """Return the record of a new attempt, or settle the job and return None."""
        is_fresh = job.message.deliveries == 1 and not (record.worker_ids or is_earlier(job.body))
        start = partial(self.backend.store.start, record.id, is_fresh=is_fresh)
        started = WORKER.call(partial(start, partial(self._started, job, record)))
        if started is None:
            job.ack()
        elif not job.may_start():  # The write may have waited out an outage.
            job.release()
            return None
        return started

    def _started(self, job: Job, body: Record, stored: Record | None) -> Record:
        record, message = copy.copy(body), job.message
        record.times, record.errors = dict(body.times), list(body.errors)
        if stored:
            record.take_history(stored)
        record.status = "RUNNING"
        record.message_id, record.token = message.id, message.token
        record.times["last_attempted_at"] = timezone.now().isoformat()
        record.times.setdefault("started_at", record.times["last_attempted_at"])
        record.worker_ids = [*record.worker_ids, self.backend.site.client.name]
        return record

    def _store_wait(self, record: Record, delay_s: float) -> None:
        record.status = "READY"
        with contextlib.suppress(Full, TooLarge):
            WORKER.call(partial(self.backend.store.write, record, delay_s))

    def _store_end(self, record: Record, status: str) -> None:
        record.status = status
        record.times["finished_at"] = timezone.now().isoformat()
        WORKER.call(partial(self.backend.store.write, record))


def _lost(job: Job) -> WorkerLost | None:
    """Use the last delivery to report a task that has ended its workers, as one more would not."""
    earlier = job.message.deliveries - 1
    if job.is_last and earlier:
        return WorkerLost(f"it was not finished in {earlier} deliveries")
    return None
