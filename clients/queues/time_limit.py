"""The time limit of a consumer's handlers.

The limit counts from a handler's call to its return. A freeze or a busy event loop may delay that
call, which is no failure of the message.

Python can stop neither a thread nor a task that ignores its cancellation. Such a handler is
*abandoned*: it runs on, its result is ignored, and its worker takes the next message.
"""

from __future__ import annotations

import asyncio
import contextlib
import contextvars
import queue
import threading
from collections.abc import Callable

from ..arguments import Duration, check_seconds
from ..errors import CoterieError, TimeLimitExceeded
from .signals import is_exit_by_signal

ABANDONED_MAX = 100
"""Beyond this many, or its concurrency if that is higher, a consumer ends."""

CLEANUP_S = 1.0
"""How long a worker waits for a cancelled task before it abandons it."""

WAIT_MIN_S = 0.001
"""A shorter wait may not block, and under gevent the handler would then never begin."""


class TimeLimit:
    """One consumer's limit, and its abandoned threads or tasks that still run."""

    def __init__(self, limit: Duration, concurrency: int, clock: Callable[[], float]) -> None:
        self.seconds = check_seconds("time_limit", limit)
        if not self.seconds:
            raise ValueError("time_limit must be above 0; pass None for no limit")
        self.abandoned: set[object] = set()
        self._abandoned_max = max(ABANDONED_MAX, concurrency)
        self._clock = clock
        self._deadlines: dict[object, float] = {}

    def begin(self, message: object, grace_s: float = 0.0) -> None:
        """`grace_s` is for a handler that cancels itself at the limit, and must clean up."""
        self._deadlines[message] = self._clock() + self.seconds + grace_s

    def end(self, message: object) -> None:
        del self._deadlines[message]

    def is_running(self, message: object) -> bool:
        return message in self._deadlines

    def remaining(self, message: object) -> float:
        """The seconds left for a message's handler. The whole limit if it is not running."""
        deadline = self._deadlines.get(message)
        return self.seconds if deadline is None else deadline - self._clock()

    def error(self) -> TimeLimitExceeded:
        return TimeLimitExceeded(f"the handler was still running after {self.seconds:g} s")

    async def cancel(self, job: asyncio.Task[BaseException | None]) -> None:
        """Cancel a task that returns its handler's error, and wait for its cleanup."""
        job.cancel()
        self.abandoned.add(job)
        job.add_done_callback(self._on_done)
        await asyncio.wait([job], timeout=CLEANUP_S)

    def _on_done(self, job: asyncio.Task[BaseException | None]) -> None:
        self.abandoned.discard(job)
        error = None if job.cancelled() else job.result()
        if error is not None and is_exit_by_signal(error):
            raise error

    def check_abandoned(self) -> None:
        if len(self.abandoned) > self._abandoned_max:
            raise CoterieError(
                f"over {self._abandoned_max} handlers are still running after their time limit; "
                "restart the process, and add timeouts to the calls in which they hang"
            )


class HandlerThread:
    """Runs one worker's handlers, so that the worker can stop waiting for one. The thread is
    reused, because handlers keep connections in thread-local and context variables."""

    def __init__(self, limit: TimeLimit) -> None:
        self.is_abandoned = False
        self._limit = limit
        self._jobs: queue.Queue[Callable[[], object] | None] = queue.Queue()
        self._errors: queue.Queue[BaseException | None] = queue.Queue()
        name = f"{threading.current_thread().name}-handler"
        threading.Thread(None, self._serve, name, daemon=True).start()

    def run(self, handle: Callable[..., object], message: object) -> None:
        context = contextvars.copy_context()

        def job() -> None:
            for variable, value in context.items():  # such as the message's span
                variable.set(value)
            handle(message)

        self._jobs.put(job)
        if (error := self._wait(message)) is not None:
            raise error

    def _wait(self, message: object) -> BaseException | None:
        while (remaining := self._limit.remaining(message)) > 0:
            with contextlib.suppress(queue.Empty):
                return self._errors.get(timeout=max(remaining, WAIT_MIN_S))
        self.is_abandoned = True
        self._limit.abandoned.add(self)
        return self._limit.error()

    def close(self) -> None:
        """End the thread once its handler has returned."""
        self._jobs.put(None)

    def _serve(self) -> None:
        for job in iter(self._jobs.get, None):
            try:
                job()
            except BaseException as error:
                self._errors.put(error)
            else:
                self._errors.put(None)
        self._limit.abandoned.discard(self)
