"""The sync client's background thread, and the channel that application threads use to reach it.

The thread runs the driver, so keepalives continue while the application blocks. A call that
`DirectPath` does not complete enters through `LoopThread._post` and blocks in `Waiter.wait`. A
burst of calls wakes the loop once.
"""

from __future__ import annotations

import asyncio
import contextlib
import threading
from collections import deque
from collections.abc import Callable, Coroutine, Iterator, Sequence
from typing import Any, Generic, TypeVar

from ...bus.signals import is_from_signal, reraise_if_from_signal
from ..core.core import Call
from ..core.operations import ACQUIRING
from ..errors import CLOSED, CoterieError
from . import forks, uwsgi
from .client_loop import ClientLoop
from .closing import CLOSE_S, EXIT_S
from .direct import DirectPath, Selector
from .driver import BURST_S, Driver, Part
from .threads import OsThread, Waiter, current_caller, os_thread_id, refuse_eventlet, run_callbacks

T = TypeVar("T")
ORDINARY_ERRORS = (CoterieError, RuntimeError, ValueError, TypeError)
"""What a release itself raises."""


def is_interrupt(error: BaseException) -> bool:
    """Whether a release failed because of a signal handler or gevent, and must still finish."""
    return not isinstance(error, ORDINARY_ERRORS) or is_from_signal(error)


class Job(Generic[T]):
    """A coroutine that runs on the loop for a waiting thread.

    If it succeeds after the thread was interrupted, `undo` receives its result.
    """

    def __init__(
        self, begin: Callable[[], Coroutine[Any, Any, T]], undo: Callable[[T], object] | None
    ) -> None:
        self.future = Waiter()
        self._begin = begin
        self._undo = undo
        self._task: asyncio.Task[T] | None = None
        """Dropped on the loop, because its finalizer would swallow a signal handler's exception."""
        self._result: tuple[T] | None = None
        self._started = False
        self._abandoned = False

    def start(self) -> None:
        """Start the task. Idempotent; runs on the loop."""
        if not self._started:
            self._task = asyncio.get_running_loop().create_task(self._begin())
            self._task.add_done_callback(self._done)
            self._started = True

    def abandon(self) -> None:
        """Cancel the task, or undo its result. Runs on the loop."""
        if self._started and not self._abandoned:
            self._abandoned = True
            if self._task is None:
                self._undo_result()
            else:
                self._task.cancel()

    def _done(self, task: asyncio.Task[T]) -> None:
        self._task = None
        error = CoterieError(CLOSED) if task.cancelled() else task.exception()
        if error is None:
            self._result = (task.result(),)
        if self._abandoned:
            self._undo_result()
        else:
            self.future.set_result(self._result or error)

    def _undo_result(self) -> None:
        if self._result is not None and self._undo is not None:
            self._undo(*self._result)


class LoopThread:
    """Runs a driver on a background thread. It is the `Channel` of the sync API."""

    def __init__(self, driver: Driver) -> None:
        self.driver = driver
        self.now = driver.now
        self._closed = False
        self._grace_s = CLOSE_S
        driver.is_sync = True
        driver.run_callbacks = run_callbacks
        driver.closer.at_exit = lambda: self.close(EXIT_S)
        driver.closer.close_dropped = self.stop
        driver.closer.disconnect = self._disconnect
        self._reset()
        forks.register(self)

    def _reset(self) -> None:
        self._mutex = threading.RLock()  # a signal handler may close the client too
        self._inbox: deque[tuple[Callable[..., None], Any]] = deque()
        self._start_over()

    def _start_over(self) -> None:
        """The mutex and the inbox stay, because other threads may be using them."""
        self.driver.eager = True
        self._loop: asyncio.AbstractEventLoop | None = None
        self._running: asyncio.Future[None] | None = None
        """Cancelling it stops the loop only once, so an interrupted `close` can be repeated."""
        self._thread: OsThread | None = None
        self._thread_id: int | None = None
        self._direct = DirectPath(self.driver, self._inbox)
        self._in_burst = False
        """A timer will drain the inbox. Only the loop changes this."""
        self._woken = False
        self._waking: set[int] = set()
        """Threads about to wake the loop. A signal handler or finalizer that makes a call on one of
        them must wake the loop itself, or it would block forever."""

    def after_fork(self) -> None:
        if self._loop is not None:
            forks.inherited.append(vars(self).copy())
        self._reset()

    async def request(self, call: Call, cancel: bool = False) -> Any:
        self.attach()
        if call.is_node_read:
            self._direct.read((call,))
            if call.completed:
                return call.result
        waiter = call.future = Waiter()
        try:
            self.submit(call)
            return waiter.wait()
        except BaseException:
            if cancel or type(call.operation) in ACQUIRING:
                self.cancel(call)
            raise

    def future(self) -> Waiter:
        self.attach()
        return Waiter()

    def submit(self, call: Call) -> None:
        waiter = call.future
        if waiter is None:
            self.submit_soon(call)
            return
        try:
            if not waiter.started:  # `commit` may submit a call twice
                waiter.started = True
                if self._direct.write(call):
                    waiter.set_result(call.result)
                    return
            self._post(self._submit, call)
        except BaseException:
            self._post(self._adopt)
            raise

    def join_later(self, part: Part) -> None:
        self._inbox.append((self._join, (part,)))
        if not self._in_burst or self._loop is None:
            self._post(self._begin_burst)

    def join_soon(self, part: Part) -> None:
        self._post(self._join, part)

    def _join(self, part: Part) -> None:
        self.driver.join_soon(part)

    def _begin_burst(self) -> None:
        if not self._in_burst:
            self._in_burst = True
            asyncio.get_running_loop().call_later(BURST_S, self._collect_burst)

    def _collect_burst(self) -> None:
        self._in_burst = False  # first, so that a call that comes after the check wakes the loop
        if self._inbox:
            self._begin_burst()
            self.driver.run_and_flush(self._drain)

    def submit_all(self, calls: Sequence[Call]) -> None:
        self.attach()
        if calls and calls[0].is_node_read:
            self._direct.read(calls)
        for call in calls:
            call.future = Waiter()
            if call.completed:
                call.future.set_result(call.result)
        if rest := [call for call in calls if not call.completed]:
            self._post(self._submit, *rest)

    def submit_soon(self, call: Call) -> None:
        forks.check()
        if self._loop is not None:
            self._post(self.driver.submit_quietly, call)

    def send(self, *parts: Part) -> None:
        """Add parts, and wait until they and all earlier calls have left, but not for responses.
        What several threads send in one turn shares a frame. A no-op after close."""
        forks.check()
        sent = Waiter()
        self._post(self._send, sent, *parts)
        sent.wait()

    def _send(self, sent: Waiter, *parts: Part) -> None:
        for part in parts:
            self._join(part)
        asyncio.get_running_loop().call_soon(sent.set_result, None)  # after the turn's flush

    def cancel(self, call: Call) -> None:
        self.driver.cancelling.add(call)
        self._post(self._cancel, call)

    def set_deadline(self, call: Call, deadline: float | None) -> None:
        self._post(self.driver.set_deadline, call, deadline)

    def commit(self, step: Callable[..., object], /, *args: Any) -> None:
        caller = current_caller()
        caller.commits += 1
        try:
            step(*args)
        except BaseException as error:
            if is_interrupt(error):
                with contextlib.suppress(*ORDINARY_ERRORS):  # the first run may have finished
                    step(*args)
            raise
        if caller.stop_at_commit:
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
                return outcome[0]  # type: ignore[no-any-return]
        except BaseException:
            if not releases:
                self._post(job.abandon)
            raise
        raise outcome

    def can_wait(self) -> bool:
        return os_thread_id() != self._thread_id

    def caller(self) -> object:
        if not forks.checked[0]:
            forks.check()
        return threading.get_ident()

    def close(self, grace_s: float = CLOSE_S) -> None:
        """End the session and stop the thread. Idempotent."""
        forks.check()
        if not self.can_wait():
            raise RuntimeError("close the client from another thread than its own loop's")
        try:
            for step in list(self.driver.before_close):
                step()
        finally:
            self._grace_s = grace_s = self.driver.closer.grace(grace_s)
            self.stop()
            if self._thread is not None:
                self._thread.join(grace_s + 2.0)

    def reopen(self) -> None:
        """Start over after `close`. The client stays closed if its thread does not end."""
        with self._mutex:
            if not self._closed:  # another thread has reopened it
                return
            self.stop()  # `close` may have been interrupted, or be under way on another thread
            thread = self._thread
        if thread is not None and self.can_wait():
            thread.join(self._grace_s + 2.0)
        with self._mutex:
            if self._closed and self._thread_id is None:
                self.driver.reopen()
                self._start_over()
                self._closed = False

    def _disconnect(self) -> None:
        if not self._closed:
            self.close()
            self._closed = self.driver.closed = False

    def stop(self) -> None:
        """Begin to close, without waiting."""
        with self._mutex:
            self._closed = True
            self._loop = None
            if self._running is not None:
                try:
                    self._running.get_loop().call_soon_threadsafe(self._running.cancel)
                except RuntimeError as error:  # the loop has closed
                    reraise_if_from_signal(error)

    @property
    def closed(self) -> bool:
        return self._closed

    def attach(self) -> asyncio.AbstractEventLoop:
        forks.check()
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
                refuse_eventlet()
                uwsgi.on_connect(self.driver.closer)
                selector = Selector()
                loop = ClientLoop(selector)
                running = loop.create_future()
                running.add_done_callback(lambda _: loop.stop())
                thread = OsThread("coterie-client", lambda: self._run(loop))
                if self._loop is None:
                    self._thread, self._thread_id, self._loop = thread, thread.id, loop
                    self._running = running
                    self._direct.selector = selector
                else:  # a signal handler started one first
                    loop.call_soon_threadsafe(loop.stop)
            return self._loop

    def _run(self, loop: asyncio.AbstractEventLoop) -> None:
        try:
            loop.run_forever()
            if not self.can_wait():  # otherwise this is the spare thread of `_start`
                loop.run_until_complete(self._close_driver())
            if tasks := asyncio.all_tasks(loop):  # threads are waiting for them
                for task in tasks:
                    task.cancel()
                loop.run_until_complete(asyncio.wait(tasks))
        finally:
            loop.close()
            if not self.can_wait():
                self._thread_id = None  # a later thread may get the same id
                self._direct.close()
                self._reject_pending()

    async def _close_driver(self) -> None:
        self._drain()  # what `join_later` has left
        await self._direct.until_unused()
        self._adopt()  # so that the core releases what an unanswered write has acquired
        await self.driver.close(self._grace_s)

    def _post(self, step: Callable[..., None], *args: Any) -> None:
        self._inbox.append((step, args))
        loop, here = self._loop, os_thread_id()
        if loop is not None and (not self._woken or here in self._waking):
            try:
                self._waking.add(here)
                self._woken = True
                loop.call_soon_threadsafe(self.driver.run_and_flush, self._drain)
            except BaseException as error:
                if is_interrupt(error):  # otherwise the loop has closed; rejected below
                    self._woken = False
                    with contextlib.suppress(RuntimeError):  # other threads rely on this wake-up
                        loop.call_soon_threadsafe(self.driver.run_and_flush, self._drain)
                    raise
            finally:
                self._waking.discard(here)
        if loop is None or loop is not self._loop:
            self._wake_or_reject()

    def _wake_or_reject(self) -> None:
        """Handle the inbox after a post that raced with a close, and perhaps with a reopening."""
        with self._mutex:
            self._woken = False
            if self._loop is None:
                self._reject_pending()
            else:
                self._loop.call_soon_threadsafe(self.driver.run_and_flush, self._drain)

    def _drain(self) -> None:
        self._woken = False
        for step, args in self._pop_inbox():
            if self._direct.unfinished is not None:
                self._adopt()
            step(*args)

    def _adopt(self) -> None:
        attempt = self._direct.unfinished
        if attempt is not None:
            try:
                self.driver.adopt(attempt)
                attempt.call.future.submitted = True
            except CoterieError as error:
                _fail(attempt.call, error)
            finally:
                self._direct.unfinished = None

    def _reject_pending(self) -> None:
        """Fail the calls left in the inbox of a closed client."""
        for step, args in self._pop_inbox():
            if step == self._submit:
                for call in args:
                    _fail(call, CoterieError(CLOSED))
            elif step == self._join:
                args[0].set_result(CoterieError(CLOSED))
            elif step == self._send:
                args[0].set_result(None)
            elif step == self._start_job and not args[0].future.done():
                args[0].future.set_result(CoterieError(CLOSED))
        self.driver.cancelling.clear()

    def _pop_inbox(self) -> Iterator[tuple[Callable[..., None], Any]]:
        with contextlib.suppress(IndexError):
            while True:
                yield self._inbox.popleft()

    def _submit(self, *calls: Call) -> None:
        if self._direct.unconnected:
            self._direct.connect()
        for call in calls:
            waiter = call.future
            if not waiter.submitted and not waiter.done():  # `commit` may post a call twice
                try:
                    if waiter.sent:  # before the client was closed and reopened
                        raise CoterieError(CLOSED)
                    self.driver.attach()
                    self.driver.submit(call)
                    waiter.submitted = True
                except Exception as error:
                    _fail(call, error)

    def _cancel(self, call: Call) -> None:
        if call.future.submitted:
            self.driver.cancel(call)
        self.driver.cancelling.discard(call)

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
