"""Blocking, per-caller state and worker threads, with or without gevent.

Under gevent, callers are greenlets but the driver keeps an OS thread, so a busy greenlet cannot
delay keepalives. gunicorn patches after it has loaded the application, so nothing here is decided
at import.
"""

from __future__ import annotations

import _thread
import asyncio
import inspect
import signal
import sys
import threading
import time
from collections import deque
from collections.abc import Callable, Generator
from importlib import import_module
from typing import Any, ClassVar
from weakref import WeakKeyDictionary

from ...bus.timers import monotonic
from ...bus.unpatched import unpatched
from ..arguments import refuse_awaitable
from . import forks

WORKERS_MAX = 8

os_thread_id: Callable[[], int] = unpatched("_thread", "get_ident")
_hub: Any = None
"""The gevent hub that runs callbacks: the main thread's, if that has made a call."""


def uses_gevent() -> bool:
    """Whether threads are greenlets now."""
    return _thread.get_ident is not os_thread_id and "gevent" in sys.modules


def refuse_eventlet() -> None:
    """Raise if eventlet has patched this process: it removes poll(), which the client needs."""
    patcher = sys.modules.get("eventlet.patcher")
    if patcher is not None and any(map(patcher.is_monkey_patched, ("select", "thread"))):
        raise RuntimeError(
            "coterie does not run under eventlet; use gevent, threads or processes "
            "(for example 'celery worker -P gevent' or 'gunicorn -k gevent')"
        )


def running_loop() -> asyncio.AbstractEventLoop | None:
    try:
        return asyncio.get_running_loop()
    except RuntimeError:
        return None


class Caller:
    """The state of one application thread or greenlet."""

    def __init__(self) -> None:
        # These two let `interrupts.guarded` finish an interrupted release exactly once.
        self.commits = 0
        self.stop_at_commit = False


class _Callers:
    """A forked child has new callers: `task_done` must not pick its parent's messages."""

    def __init__(self) -> None:
        self.after_fork()
        forks.register(self)

    def after_fork(self) -> None:
        self.of_threads = unpatched("threading", "local")()
        self.of_greenlets: WeakKeyDictionary[object, Caller] = WeakKeyDictionary()


_callers = _Callers()


def current_caller() -> Caller:
    if uses_gevent():
        greenlet, known = sys.modules["gevent"].getcurrent(), _callers.of_greenlets
        return known.get(greenlet) or known.setdefault(greenlet, Caller())
    try:
        caller: Caller = _callers.of_threads.caller
    except AttributeError:
        caller = _callers.of_threads.caller = Caller()
    return caller


class _GreenletLock:
    """A held lock that one greenlet waits for and any OS thread releases."""

    def __init__(self) -> None:
        global _hub
        self._hub = import_module("gevent").get_hub()
        self._event = import_module("gevent.event").Event()
        if _hub is None or self._hub.main_hub:
            _hub = self._hub

    def acquire(self) -> None:
        while not self._event.wait(3_600):  # without a timer, an idle hub raises LoopExit
            pass

    def release(self) -> None:
        if (loop := self._hub.loop) is not None:
            loop.run_callback_threadsafe(self._event.set)


class Waiter:
    """A future for threads. Awaiting it blocks the thread and never suspends the coroutine."""

    __slots__ = ("_lock", "_result", "_waiting", "sent", "started", "submitted")

    def __init__(self) -> None:
        self._lock: _GreenletLock | _thread.LockType
        if uses_gevent():
            self._lock = _GreenletLock()
        else:
            self._lock = _thread.allocate_lock()
            self._lock.acquire()
        self._waiting = True
        self._result: Any = None
        self.started = False
        self.sent = False
        """By its own thread, so the loop must adopt the call and never submit it."""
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


class OsThread:
    """Starts a daemon thread that takes no signals and is never a greenlet."""

    running: ClassVar[set[OsThread]] = set()
    """Those that have not ended. A forked child also lists its parent's."""

    def __init__(self, name: str, target: Callable[[], object]) -> None:
        self.id: int | None = None
        self._thread: threading.Thread | None = None
        self.running.add(self)
        try:
            if uses_gevent():
                self.id = unpatched("_thread", "start_new_thread")(self._run, (target,))
            else:
                self._thread = threading.Thread(None, self._run, name, (target,), daemon=True)
                self._thread.start()
                self.id = self._thread.ident
        except RuntimeError:  # out of threads, or the interpreter is exiting
            self.running.discard(self)
            raise

    def _run(self, target: Callable[[], object]) -> None:
        # A signal delivered to this thread would not wake the main thread, which runs the handlers.
        signal.pthread_sigmask(signal.SIG_BLOCK, signal.valid_signals())
        try:
            target()
        finally:
            self.running.discard(self)

    def join(self, seconds: float) -> None:
        end = monotonic() + seconds
        if self._thread is not None and not uses_gevent():
            self._thread.join(seconds)
        while self in self.running and monotonic() < end:
            time.sleep(0.001)


_callback_tasks: set[asyncio.Future[Any]] = set()
"""Strong references; the loop keeps only weak ones."""


def run_callback(callback: Callable[[], object]) -> None:
    """Run an `on_lost` callback on the loop, as a task if it is a coroutine."""
    result = callback()
    if inspect.iscoroutine(result):
        task = asyncio.ensure_future(result)
        _callback_tasks.add(task)
        task.add_done_callback(_callback_tasks.discard)


def run_callbacks(callbacks: list[Callable[[], object]]) -> None:
    """Run callbacks on workers, so that one that blocks does not delay the others."""
    waiting = deque(callbacks)
    for _ in range(min(WORKERS_MAX, len(waiting))):
        if _hub is not None and _hub.loop is not None:
            _hub.loop.run_callback_threadsafe(sys.modules["gevent"].spawn, _work, waiting)
        else:
            OsThread("coterie-worker", lambda: _work(waiting))


def _work(waiting: deque[Callable[[], object]]) -> None:
    # Child processes started by a callback would inherit the signal mask.
    signal.pthread_sigmask(signal.SIG_UNBLOCK, signal.valid_signals())
    leaving: BaseException | None = None
    while True:
        try:
            callback = waiting.popleft()
        except IndexError:
            break
        try:
            refuse_awaitable(callback(), "an on_lost callback")
        except (SystemExit, KeyboardInterrupt) as error:  # Under gevent, these end the program.
            leaving = error
        except BaseException as error:
            report_in_thread(error)
    if leaving is not None:
        raise leaving


def report_in_thread(error: BaseException) -> None:
    """Report an error as if it had ended this thread."""
    details = (type(error), error, error.__traceback__, threading.current_thread())
    threading.excepthook(threading.ExceptHookArgs(details))
