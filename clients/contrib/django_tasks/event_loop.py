"""The one event loop of a worker's async tasks, which lets them share clients and pools.

`async_to_sync` alone makes a loop for each call. `run_coroutine_threadsafe` alone loses the
caller's language, and moves ORM calls off the caller's thread and database connection. But inside
`sync_to_async`, `async_to_sync` uses the outer loop. So the caller poses as that loop's executor.
"""

from __future__ import annotations

import asyncio
import contextlib
import contextvars
import threading
from collections.abc import Awaitable, Callable
from concurrent.futures import Executor, Future
from queue import SimpleQueue
from typing import Any

from asgiref.sync import async_to_sync, sync_to_async

from .._shared.hooks import MissingHook, require, require_use
from .._shared.workers.waiting import in_thread


class _CallersThread(Executor):
    """Hands one job to the thread that calls `run`."""

    def __init__(self) -> None:
        self._jobs: SimpleQueue[Callable[[], None]] = SimpleQueue()

    def submit(self, function: Callable[..., Any], /, *args: Any, **kwargs: Any) -> Future[Any]:
        future: Future[Any] = Future()
        future.set_running_or_notify_cancel()
        self._jobs.put(lambda: future.set_result(function(*args, **kwargs)))
        return future

    def run(self) -> None:
        self._jobs.get()()


class SharedLoop:
    """An event loop that runs on a thread of its own until `close`."""

    def __init__(self) -> None:
        self._loop = asyncio.new_event_loop()
        self._closing = self._loop.create_future()
        self._ended = in_thread(self._run)

    def _run(self) -> None:
        with asyncio.Runner(loop_factory=lambda: self._loop):  # It cancels what is left.
            while not self._closing.done():
                with contextlib.suppress(SystemExit, KeyboardInterrupt):  # of a task's subtask
                    self._loop.run_until_complete(self._closing)

    def call(self, function: Callable[[], Awaitable[Any]]) -> Any:
        """Await `function` on the loop, in the caller's context, and return its value."""
        outcome: Future[Any] = Future()
        context = contextvars.copy_context()

        def run() -> None:
            try:
                outcome.set_result(context.run(async_to_sync(function)))
            except BaseException as error:
                outcome.set_exception(error)

        here: Any = _CallersThread()
        hand_over = sync_to_async(run, thread_sensitive=False, executor=here)
        asyncio.run_coroutine_threadsafe(hand_over(), self._loop)
        here.run()
        return outcome.result()

    def check_hooks(self) -> None:
        """Raise `MissingHook` unless asgiref chooses the loop and the thread as `call` expects."""
        require("asgiref.sync:sync_to_async", "func", "thread_sensitive", "executor")
        require_use("asgiref.sync:SyncToAsync", "run_in_executor")  # Else the probe would hang.

        async def probe() -> tuple[object, int]:
            return asyncio.get_running_loop(), await sync_to_async(threading.get_ident)()

        if self.call(probe) != (self._loop, threading.get_ident()):
            raise MissingHook("asgiref.sync:async_to_sync", "chooses another loop or thread")

    def close(self) -> Future[None]:
        """Cancel what still runs. The future is done once that has ended."""
        self._loop.call_soon_threadsafe(self._closing.set_result, None)
        return self._ended
