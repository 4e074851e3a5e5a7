"""Runs the tasks of a backend, and records what becomes of each."""

from __future__ import annotations

import asyncio
import contextlib
import threading
import traceback
from concurrent import futures
from functools import partial
from inspect import iscoroutinefunction
from typing import Any

from asgiref.sync import async_to_sync
from django import db, tasks  # type: ignore[import-untyped]
from django.tasks.signals import task_finished, task_started  # type: ignore[import-untyped]
from django.utils import timezone  # type: ignore[import-untyped]
from django.utils.json import normalize_json  # type: ignore[import-untyped]

from ...errors import Full, TooLarge
from ...queues.message import Message
from ..workers.jobs import Job, Put, Source, describe
from ..workers.waiting import ROOM_WAIT_S, WORKER, Patience, in_thread, logger
from .backend import CoterieBackend, seconds_until_due
from .records import Record, TaskResult

TRACEBACKS_MAX = 10
TRACEBACK_CHARACTERS = 10_000
RECORD_BYTES_MAX = 1 << 20
RETRY_DELAY_MAX_S = 3_600
CANCEL_S = 1.0
"""How long an async task may take to end after its time limit."""


class WorkerLost(Exception):
    """A task has used up its deliveries, most likely by ending the workers that ran it."""


class Worker:
    """Handles the messages of any queue, on the threads of its consumers."""

    def __init__(self, backend: CoterieBackend, overdue_max: int) -> None:
        self.is_exhausted = threading.Event()
        """Set once `overdue_max` threads run on beyond their time limit. Only an exit ends them."""
        self._backend = backend
        self._overdue_max = overdue_max
        self._overdue: set[futures.Future[Any]] = set()

    def handle(self, source: Source, message: Message) -> None:
        job = Job(message, source)
        job.load()
        try:
            record = Record.decode(job.body)
            delay_s = seconds_until_due(record)
        except Exception as error:
            logger.error("%r cannot be decoded: %s", message, describe(error))
            job.reject(f"DecodeError: {describe(error)}")
            return
        stored = self._backend.find(record.id) if message.deliveries > 1 else None
        if stored and stored.status == "SUCCESSFUL":  # Only its ack was lost.
            job.ack()
        elif delay_s > 1:
            job.retry(Put.of(job.body, delay_s, record.priority))
        elif not job.may_start():
            job.release()
        else:
            record.worker_ids = (stored or record).worker_ids
            try:
                self._attempt(job, record)
            finally:
                db.close_old_connections()  # Those of the signals' receivers.

    def _attempt(self, job: Job, record: Record) -> None:
        """Run the task and settle its job. Django's signals come inside the `except` blocks."""
        retries = 0.0
        try:
            task = record.to_result(self._backend.alias).task
            # The queue would not tell anybody after the last delivery, so that one only reports.
            if job.message.deliveries >= max(job.source.max_deliveries, 2):
                raise WorkerLost(f"it was not finished in {job.message.deliveries - 1} deliveries")
            retries = self._option(task, "retries")
            self._store_start(record)
            if not job.may_start():  # The write may have waited out an outage.
                job.release()
                return
            result = record.to_result(self._backend.alias)
            task_started.send_robust(type(self._backend), task_result=result)
            record.value = self._run(result)
            retries = 0  # Running it again would not make its result fit.
            self._finish(record, "SUCCESSFUL", ROOM_WAIT_S)
        except BaseException as error:
            self._fail(job, record, error, may_retry=len(record.errors) < retries)
        else:
            job.ack()

    def _option(self, task: Any, name: str) -> float:
        own = getattr(task, name, None)
        return self._backend.numbers[name.upper()] if own is None else float(own)

    def _store_start(self, record: Record) -> None:
        record.status = "RUNNING"
        record.times["last_attempted_at"] = timezone.now().isoformat()
        record.times.setdefault("started_at", record.times["last_attempted_at"])
        record.worker_ids.append(self._backend.site.client.name)
        with contextlib.suppress(Full, TooLarge):
            self._backend.store(record, WORKER)

    def _run(self, result: TaskResult) -> Any:
        limit_s = self._option(result.task, "time_limit")
        if not limit_s:
            return _call(result, None)
        running = in_thread(partial(_call, result, limit_s))
        cleanup_s = CANCEL_S if iscoroutinefunction(result.task.func) else 0
        if futures.wait([running], limit_s + cleanup_s).done:
            return running.result()
        self._overdue.add(running)
        running.add_done_callback(self._overdue.discard)
        if len(self._overdue) >= self._overdue_max:
            self.is_exhausted.set()
        raise TimeoutError(f"the task ran for longer than its time limit of {limit_s:g} s")

    def _fail(self, job: Job, record: Record, error: BaseException, may_retry: bool) -> None:
        text = "".join(traceback.format_exception(error))[-TRACEBACK_CHARACTERS:]
        path = f"{type(error).__module__}.{type(error).__qualname__}"
        record.value = None
        record.errors.append((path, text))
        record.drop_tracebacks(kept=TRACEBACKS_MAX)
        if len(record.encode()) > RECORD_BYTES_MAX:
            record.drop_tracebacks()
        if may_retry:
            record.status = "READY"
            doublings = min(len(record.errors) - 1, 30)
            first_s = self._backend.numbers["RETRY_DELAY"]
            delay_s = max(first_s, min(first_s * 2**doublings, RETRY_DELAY_MAX_S))
            logger.warning("Task %s runs again in %g s", record.id, delay_s, exc_info=error)
            with contextlib.suppress(Full, TooLarge):
                self._backend.store(record, WORKER, delay_s)
            job.retry(Put.of(record.encode(), delay_s, record.priority), describe(error))
            return
        try:
            self._finish(record, "FAILED", room_s=0)
        except Exception:  # The cache is full, or the task cannot be imported.
            logger.error("Task %s has failed", record.id, exc_info=error)
        job.reject(describe(error))

    def _finish(self, record: Record, status: str, room_s: float) -> None:
        record.status = status
        record.times["finished_at"] = timezone.now().isoformat()
        try:
            self._backend.store(record, WORKER)
        except Full:
            record.drop_tracebacks()
            self._backend.store(record, Patience(True, room_s))
        result = record.to_result(self._backend.alias)
        task_finished.send_robust(type(self._backend), task_result=result)


def _call(result: TaskResult, limit_s: float | None) -> Any:
    """Call the task, with database connections as in a request. A limit gives it its own thread."""
    task = result.task
    context = [tasks.TaskContext(task_result=result)] if task.takes_context else []
    arguments = [*context, *result.args]

    async def cancel_at_limit() -> Any:
        return await asyncio.wait_for(task.acall(*arguments, **result.kwargs), limit_s)

    db.close_old_connections()
    try:
        if iscoroutinefunction(task.func):
            return normalize_json(async_to_sync(cancel_at_limit)())
        return normalize_json(task.call(*arguments, **result.kwargs))
    finally:
        (db.connections.close_all if limit_s else db.close_old_connections)()
