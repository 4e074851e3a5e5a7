"""Runs a task and its signals on one thread, with database connections as in a request."""

from __future__ import annotations

import asyncio
import contextlib
import contextvars
import time
from collections.abc import Callable
from functools import partial
from inspect import iscoroutinefunction
from typing import Any

from django import db  # type: ignore[import-untyped]
from django.db import transaction  # type: ignore[import-untyped]

from ...queues.time_limit import CLEANUP_S, HandlerThread, TimeLimit
from .api import task_finished, task_started, tasks
from .event_loop import SharedLoop
from .records import TaskResult


class TaskThread:
    """The thread of one attempt. That is the caller's, unless the task has a time limit.

    With `in_transaction`, the caller is a test whose data only its own connection can see. It then
    always runs the task itself, and its connections stay open.
    """

    def __init__(
        self, sender: type, loop: SharedLoop, limit_s: float, *, in_transaction: bool
    ) -> None:
        self.limit = TimeLimit(limit_s, 1, time.monotonic) if limit_s else None
        self._sender = sender
        self._loop = loop
        self._in_transaction = in_transaction
        self._own = HandlerThread(self.limit) if self.limit and not in_transaction else None

    def call(self, result: TaskResult) -> Any:
        """Send `task_started`, and return the task's value. Raises its error."""
        values = []

        def start() -> None:
            if not self._in_transaction:
                db.close_old_connections()
            task_started.send_robust(self._sender, task_result=result)
            values.append(self._call_within_limit(result))

        self._run(start)
        return values[0]

    def finish(self, result: TaskResult, error: BaseException | None) -> None:
        """Send `task_finished`. Its receivers read the error from `sys.exc_info`."""
        send = partial(task_finished.send_robust, self._sender, task_result=result)

        def send_while_handling(error: BaseException) -> None:
            try:
                raise error
            except BaseException:
                send()

        self._run(send if error is None else partial(send_while_handling, error))

    def close(self) -> None:
        if self._own is not None:
            self._own.close()

    def _run(self, step: Callable[[], object]) -> None:
        def run(close_connections: Callable[[], None]) -> None:
            try:
                step()
            finally:
                with contextlib.suppress(db.Error):  # It must not repeat a task that has returned.
                    close_connections()

        if self._in_transaction:
            _run_in_savepoints(step)
        elif self._own is None or self._own.is_abandoned:
            run(db.close_old_connections)
        else:  # From an empty context, so that the caller's variables do not replace the task's.
            contextvars.Context().run(self._own.run, lambda _: run(db.connections.close_all), self)

    def _call_within_limit(self, result: TaskResult) -> Any:
        task = result.task
        context = [tasks.TaskContext(task_result=result)] if task.takes_context else []
        call = partial(task.func, *context, *result.args, **result.kwargs)
        is_async = iscoroutinefunction(task.func)
        if self.limit is not None:
            self.limit.begin(self, grace_s=CLEANUP_S if is_async else 0)
        try:
            return self._loop.call(partial(self._cancel_at_limit, call)) if is_async else call()
        finally:
            if self.limit is not None:
                self.limit.end(self)

    async def _cancel_at_limit(self, call: Callable[[], Any]) -> Any:
        if self.limit is None:
            return await call()
        try:
            async with asyncio.timeout(self.limit.seconds) as timeout:
                return await call()
        except TimeoutError as error:
            if timeout.expired():
                raise self.limit.error() from error.__cause__  # which shows where it hung
            raise


def _run_in_savepoints(step: Callable[[], object]) -> None:
    """Keep a failed query from breaking the test's transaction. After any other error, the step's
    writes stay, as they would in a worker."""
    with contextlib.ExitStack() as savepoints:
        for connection in db.connections.all(initialized_only=True):
            if connection.in_atomic_block:
                savepoints.enter_context(transaction.atomic(connection.alias))
        try:
            step()
        except db.Error:
            raise
        except BaseException:
            savepoints.close()
            raise
