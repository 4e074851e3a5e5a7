"""The sync client's background thread, and the channel that application threads use to reach it.

The thread runs the driver, so keepalives continue while the application blocks. Every call enters
through `LoopThread._post` and blocks in `Waiter.wait`. A burst of calls wakes the loop once.
"""

from __future__ import annotations

import _thread
import asyncio
import contextlib
import os
import signal
import threading
from collections import deque
from collections.abc import Callable, Coroutine, Generator, Iterator, Sequence
from contextvars import ContextVar, copy_context
from typing import Any, Generic, TypeVar

from ..arguments import refuse_awaitable
from ..core.core import Call
from ..core.operations import ACQUIRING
from ..errors import CLOSED, FORKED, CoterieError
from .driver import EXIT_S, Driver
from .grant import Grant

T = TypeVar("T")
WORKERS_MAX = 8
ORDINARY_ERRORS = (CoterieError, RuntimeError, ValueError, TypeError)
"""What a release itself raises. Any other exception is taken to come from a signal handler."""

_caller: ContextVar[object] = ContextVar("the thread for which a coroutine runs")


class _ThreadState(threading.local):
    """Lets `sync_api.blocking` finish an interrupted release exactly once."""

    commits = 0
    stop_at_commit = False


this_thread = _ThreadState()


def holder() -> object:
    """Within an `on_loop` method, return the thread id or task that called it."""
    return _caller.get(None) or asyncio.current_task()


class Waiter:
    """A future for threads. Awaiting it blocks the thread and never suspends the coroutine."""

    __slots__ = ("_lock", "_result", "_waiting", "submitted")

    def __init__(self) -> None:
        self._lock = _thread.allocate_lock()
        self._lock.acquire()
        self._waiting = True
        self._result: Any = None
        self.submitted = False

    def done(self) -> bool:
        return not self._waiting

    def set_result(self, result: Any) -> None:
        self._result = result
        self._waiting = False
        self._lock.release()

    def wait(self) -> Any:
        """Block for the result. A signal handler may raise meanwhile."""
        self._lock.acquire()
        return self._result

    def __await__(self) -> Generator[None, None, Any]:
        yield from ()
        return self.wait()


class Job(Generic[T]):
    """A coroutine that runs on the loop for a waiting thread.

    If it succeeds after the thread was interrupted, `undo` receives its result.
    """

    def __init__(
        self, begin: Callable[[], Coroutine[Any, Any, T]], undo: Callable[[T], object] | None
    ) -> None:
        self.future = Waiter()
        self._thread = threading.get_ident()
        self._begin = begin
        self._undo = undo
        self._task: asyncio.Task[T] | None = None
        self._abandoned = False

    def start(self) -> None:
        """Start the task. Idempotent; runs on the loop."""
        if self._task is None:
            context = copy_context()
            context.run(_caller.set, self._thread)
            loop = asyncio.get_running_loop()
            self._task = loop.create_task(self._begin(), context=context)
            self._task.add_done_callback(self._done)

    def abandon(self) -> None:
        """Cancel the task, or undo its result. Runs on the loop."""
        task = self._task
        if task is not None and not self._abandoned:
            self._abandoned = True
            if self.future.done():
                self._undo_result(task)
            else:
                task.cancel()

    def _done(self, task: asyncio.Task[T]) -> None:
        if self._abandoned:
            self._undo_result(task)
        elif task.cancelled():
            self.future.set_result(CoterieError(CLOSED))
        else:
            self.future.set_result(task.exception() or task)

    def _undo_result(self, task: asyncio.Task[T]) -> None:
        if not task.cancelled() and task.exception() is None and self._undo is not None:
            self._undo(task.result())


class LoopThread:
    """Runs a driver on a background thread. It is the `Channel` of the sync API."""

    def __init__(self, driver: Driver) -> None:
        self.driver = driver
        self._pid = os.getpid()
        self._local = threading.local()
        self._mutex = threading.RLock()  # a signal handler may close the client too
        self._loop: asyncio.AbstractEventLoop | None = None
        self._thread: threading.Thread | None = None
        self._thread_id: int | None = None
        self._closed = False
        self._inbox: deque[tuple[Callable[..., None], Any]] = deque()
        self._woken = False
        self._waking: set[int] = set()
        """Threads about to wake the loop. A signal handler or finalizer that makes a call on one of
        them must wake the loop itself, or it would block forever."""
        driver.run_callbacks = run_callbacks

    async def request(self, call: Call, cancel: bool = False) -> Any:
        self.attach()
        waiter = call.future = Waiter()
        try:
            self._post(self._submit, call)
            return waiter.wait()
        except BaseException:
            if cancel or type(call.operation) in ACQUIRING:
                self.cancel(call)
            raise

    def future(self) -> Waiter:
        self.attach()
        return Waiter()

    def submit(self, call: Call) -> None:
        if call.future is None:
            self.submit_soon(call)
        else:
            self._post(self._submit, call)

    def submit_all(self, calls: Sequence[Call]) -> None:
        self.attach()
        for call in calls:
            call.future = Waiter()
        self._post(self._submit, *calls)

    def submit_soon(self, call: Call) -> None:
        if os.getpid() == self._pid:
            self._post(self.driver.submit_quietly, call)

    def cancel(self, call: Call) -> None:
        self._post(self._cancel, call)

    def set_deadline(self, call: Call, deadline: float | None) -> None:
        self._post(self.driver.set_deadline, call, deadline)

    def commit(self, step: Callable[..., object], /, *args: Any) -> None:
        this_thread.commits += 1
        try:
            step(*args)
        except ORDINARY_ERRORS:
            raise
        except BaseException:
            with contextlib.suppress(*ORDINARY_ERRORS):  # the first run may have finished
                step(*args)
            raise
        if this_thread.stop_at_commit:
            raise GeneratorExit

    async def run(
        self,
        start: Callable[[], Coroutine[Any, Any, T]],
        undo: Callable[[T], object] | None = None,
        releases: bool = False,
    ) -> T:
        job = Job(start, undo)
        if releases and not self.can_wait():
            self._post(self._start_job, job)
            return None  # type: ignore[return-value]
        self.attach()
        try:
            if releases:
                self.commit(self._post, self._start_job, job)
            else:
                self._post(self._start_job, job)
            outcome = job.future.wait()
            if not isinstance(outcome, BaseException):
                return outcome.result()  # type: ignore[no-any-return]
        except BaseException:
            if not releases:
                self._post(job.abandon)
            raise
        raise outcome

    def can_wait(self) -> bool:
        return threading.get_ident() != self._thread_id

    def caller(self) -> object:
        return threading.get_ident()

    def held_locks(self) -> list[Grant]:
        held: list[Grant] | None = getattr(self._local, "held", None)
        if held is None:
            held = self._local.held = []
        return held

    def close(self, grace_s: float | None = None) -> None:
        """End the session and stop the thread. Idempotent; a no-op in a forked child."""
        if os.getpid() != self._pid:
            return
        with self._mutex:
            loop, thread = self._loop, self._thread
            self._closed = True
            if loop is None or thread is None:
                return
            if not self.can_wait():
                raise RuntimeError("close the client from another thread than its own loop's")
            self._loop = None
            try:
                closing = self.driver.close() if grace_s is None else self.driver.close(grace_s)
                asyncio.run_coroutine_threadsafe(closing, loop).result()
            finally:
                loop.call_soon_threadsafe(loop.stop)
                thread.join(1.0)
                self._reject_pending()

    @property
    def closed(self) -> bool:
        return self._closed

    def is_open(self) -> bool:
        """Whether the thread was started by this process and is still running."""
        return self._loop is not None and os.getpid() == self._pid

    def attach(self) -> asyncio.AbstractEventLoop:
        if os.getpid() != self._pid:
            raise CoterieError(FORKED)
        loop = self._loop
        if loop is None:
            loop = self._start()
        if not self.can_wait():
            raise RuntimeError(
                "a sync call on the client's own loop thread would wait for itself; "
                "use another thread, or AsyncClient"
            )
        return loop

    def _start(self) -> asyncio.AbstractEventLoop:
        with self._mutex:
            if self._closed:
                raise CoterieError(CLOSED)
            if self._loop is None:
                loop = asyncio.new_event_loop()
                thread = threading.Thread(
                    target=self._run, args=(loop,), name="coterie-client", daemon=True
                )
                thread.start()
                self.driver.at_exit = lambda: self.close(EXIT_S)
                number = thread.ident
                if self._loop is None:
                    self._thread, self._thread_id, self._loop = thread, number, loop
                else:  # a signal handler started one first
                    loop.call_soon_threadsafe(loop.stop)
            return self._loop

    def _run(self, loop: asyncio.AbstractEventLoop) -> None:
        # A signal delivered to this thread would not wake the main thread, which runs the handlers.
        signal.pthread_sigmask(signal.SIG_BLOCK, signal.valid_signals())
        asyncio.set_event_loop(loop)
        try:
            loop.run_forever()
            # `close` may have been interrupted before it ended the session.
            if self._thread is threading.current_thread():
                loop.run_until_complete(self.driver.close(EXIT_S))
            if tasks := asyncio.all_tasks(loop):  # threads are waiting for them
                for task in tasks:
                    task.cancel()
                loop.run_until_complete(asyncio.wait(tasks))
        finally:
            loop.close()

    def _post(self, step: Callable[..., None], *args: Any) -> None:
        self._inbox.append((step, args))
        loop, here = self._loop, threading.get_ident()
        if loop is not None and (not self._woken or here in self._waking):
            self._waking.add(here)
            self._woken = True
            try:
                loop.call_soon_threadsafe(self._drain)
            except RuntimeError:
                pass  # the loop has closed; rejected below
            except BaseException:  # interrupted: the next call wakes the loop
                self._woken = False
                raise
            finally:
                self._waking.discard(here)
        if self._loop is None:
            self._reject_pending()

    def _drain(self) -> None:
        self._woken = False
        for step, args in self._pop_inbox():
            step(*args)

    def _reject_pending(self) -> None:
        """Fail the calls left in the inbox of a closed client."""
        for step, args in self._pop_inbox():
            if step == self._submit:
                for call in args:
                    _fail(call, CoterieError(CLOSED))
            elif step == self._start_job and not args[0].future.done():
                args[0].future.set_result(CoterieError(CLOSED))

    def _pop_inbox(self) -> Iterator[tuple[Callable[..., None], Any]]:
        with contextlib.suppress(IndexError):
            while True:
                yield self._inbox.popleft()

    def _submit(self, *calls: Call) -> None:
        for call in calls:
            waiter = call.future
            if not waiter.submitted and not waiter.done():  # `commit` may post a call twice
                try:
                    self.driver.attach()
                    self.driver.submit(call)
                    waiter.submitted = True
                except Exception as error:
                    _fail(call, error)

    def _cancel(self, call: Call) -> None:
        if call.future.submitted:
            self.driver.cancel(call)

    def _start_job(self, job: Job[Any]) -> None:
        try:
            self.driver.attach()
            job.start()
        except Exception as error:
            if not job.future.done():
                job.future.set_result(error)


def _fail(call: Call, error: Exception) -> None:
    """Complete a call that never reached the core."""
    call.result, call.completed = error, True
    for waiter in (call.future, call.queued):
        if waiter is not None and not waiter.done():
            waiter.set_result(error)


def run_callbacks(callbacks: list[Callable[[], object]]) -> None:
    """Run callbacks on worker threads, so that one that blocks does not delay the others."""
    waiting = deque(callbacks)
    for _ in range(min(WORKERS_MAX, len(waiting))):
        threading.Thread(target=_work, args=(waiting,), name="coterie-worker", daemon=True).start()


def _work(waiting: deque[Callable[[], object]]) -> None:
    # Child processes started by a callback would inherit the loop thread's signal mask.
    signal.pthread_sigmask(signal.SIG_UNBLOCK, signal.valid_signals())
    while True:
        try:
            callback = waiting.popleft()
        except IndexError:
            return
        try:
            refuse_awaitable(callback(), "an on_lost callback")
        except Exception as error:
            details = (type(error), error, error.__traceback__, threading.current_thread())
            threading.excepthook(threading.ExceptHookArgs(details))
