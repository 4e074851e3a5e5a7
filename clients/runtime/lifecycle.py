"""Process exit and fork hooks.

At exit, open sessions are closed so that their locks are freed at once. A forked child leaves the
parent's sessions and sockets alone, and its clients connect anew on first use.
"""

from __future__ import annotations

import atexit
import os
import sys
import threading
from collections.abc import Callable
from typing import Any, Protocol
from weakref import WeakSet


class Started(Protocol):
    """A client that may have a session."""

    at_exit: Callable[[], None]

    def close_if_dropped(self) -> None: ...


class Forkable(Protocol):
    def after_fork(self) -> None: ...


inherited: list[object] = []
"""A child's copies of its parent's loops and sockets, kept so that their finalizers never run."""

_pid = os.getpid()
_forkable: WeakSet[Forkable] = WeakSet()
_started: set[Started] = set()
_finalized = 0
"""PID of the multiprocessing child that has the exit hook installed."""


def register(client: Started) -> None:
    """Close `client` when the process exits."""
    global _finalized
    for other in list(_started):
        other.close_if_dropped()
    _started.add(client)
    process: Any = sys.modules.get("multiprocessing.process")
    if process is None or process.parent_process() is None or _finalized == os.getpid():
        return
    # multiprocessing children do not run `atexit` handlers.
    from multiprocessing.util import Finalize

    _finalized = os.getpid()
    Finalize(None, _at_child_exit, exitpriority=0)


def unregister(client: Started) -> None:
    _started.discard(client)


def _at_exit() -> None:
    check_fork()
    for client in list(_started):
        client.at_exit()
    _started.clear()


def _at_child_exit() -> None:
    """Join non-daemon threads first, as the interpreter does: they may still use a client."""
    for thread in threading.enumerate():
        if not thread.daemon and thread is not threading.current_thread():
            thread.join()
    _at_exit()


def on_fork(target: Forkable) -> None:
    """Call `target.after_fork()` in each forked child, for as long as `target` lives."""
    check_fork()
    _forkable.add(target)


def check_fork() -> None:
    """Reset everything if this is a new process. Servers that fork in C may skip Python's hooks."""
    global _pid
    if _pid != os.getpid():
        for target in list(_forkable):
            target.after_fork()
        _started.clear()
        _pid = os.getpid()


os.register_at_fork(after_in_child=check_fork)
atexit.register(_at_exit)
