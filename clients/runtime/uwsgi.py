"""Leaves no thread running in a uWSGI process that forks workers.

By default uWSGI loads the application and then forks from C, without Python's fork hooks. A worker
hangs for ever if another thread held the GIL at that moment, or was waiting for it. So clients that
were used during the load disconnect when it ends. Each worker connects for itself.

uWSGI has no hook for that moment. It is when the outermost Python function on the main thread
returns, which a profile function can see.
"""

from __future__ import annotations

import inspect
import os
import sys
import threading
import time
import weakref
from collections.abc import Callable
from types import FrameType
from typing import Any

from ...bus.timers import monotonic
from ...bus.zeromq import resolver
from . import forks
from .closing import Closer
from .threads import OsThread

FORK_HOOKS = "py-call-uwsgi-fork-hooks"
ADVICE = f"so a worker could hang when it is forked. Start uWSGI with --{FORK_HOOKS} or --lazy-apps"

CONSUMER_THREADS = "coterie-worker-"
"""The names of the threads that receive messages. Our other threads end with their client."""

STOPPING_S = 1.0
"""How long the threads of a consumer that was stopped may take to end."""

ENDING_S = 30.0
"""How long to wait for the client's own threads. One may be waiting for DNS."""

POLL_S = 0.01

_connected: set[Closer] = set()
"""The clients of the load in progress."""

consumers: weakref.WeakSet[object] = weakref.WeakSet()
"""The running consumers that have no thread of their own."""


def on_connect(client: Closer) -> None:
    """Call before a client starts a thread. Raises RuntimeError if that cannot be made safe."""
    if not _will_fork_without_hooks():
        return
    if not _connected:
        if threading.current_thread() is not threading.main_thread() or sys.getprofile():
            raise RuntimeError(
                f"uWSGI's master first uses coterie on another thread or under a profiler, {ADVICE}"
            )
        call_after_outermost(_disconnect_all, if_replaced=_refuse_profiler)
    _connected.add(client)


def _will_fork_without_hooks() -> bool:
    uwsgi: Any = sys.modules.get("uwsgi")
    if not hasattr(uwsgi, "masterpid") or uwsgi.worker_id():
        return False
    if has_flag(FORK_HOOKS):
        return False
    # Without a master, the first worker forks the others. Mules and spoolers have no worker id.
    master: int = uwsgi.masterpid()
    return master == os.getpid() if master else bool(uwsgi.numproc > 1)


def has_flag(name: str) -> bool:
    return sys.modules["uwsgi"].opt.get(name) in (True, b"true", b"True", b"1", b"on", b"yes")


def call_after_outermost(callback: Callable[[], None], if_replaced: Callable[[], None]) -> None:
    """Call `callback` when Python returns to uWSGI, or `if_replaced` if a profiler starts first."""
    outermost = inspect.currentframe()
    while outermost is not None and outermost.f_back is not None:
        outermost = outermost.f_back

    def profile(frame: FrameType, event: str, _: object) -> None:
        if frame is outermost and event == "return":
            replaced.detach()
            sys.setprofile(None)
            callback()

    replaced = weakref.finalize(profile, if_replaced)
    replaced.atexit = False
    sys.setprofile(profile)


def _refuse_profiler() -> None:
    """A finalizer cannot raise, and nothing else of ours will run before the fork."""
    os.write(2, f"coterie: a profiler has started in uWSGI's master, {ADVICE}\n".encode())
    os._exit(1)


def _disconnect_all() -> None:
    """End uWSGI if the application needs its clients to go on running here."""
    if not _wait(lambda: not (consumers or _runs_thread(CONSUMER_THREADS)), STOPPING_S) or any(
        client.holds_anything() for client in list(_connected)
    ):
        raise SystemExit(
            "coterie: after loading the application, uWSGI's master still holds a lock, permit, "
            f"leadership or event, or runs a consumer. That needs a thread, {ADVICE}"
        )
    for client in list(_connected):
        client.disconnect()
    _connected.clear()
    _wait(lambda: not (OsThread.running or resolver.running or _runs_thread("coterie-")), ENDING_S)
    time.sleep(POLL_S)  # they have yet to leave the interpreter
    forks.reset()


def _runs_thread(prefix: str) -> bool:
    return any(thread.name.startswith(prefix) for thread in threading.enumerate())


def _wait(condition: Callable[[], bool], seconds: float) -> bool:
    end = monotonic() + seconds
    while not (met := condition()) and monotonic() < end:
        time.sleep(POLL_S)
    return met
