"""Closes open sessions when the process exits, so that their locks are freed at once."""

from __future__ import annotations

import atexit
import os
import sys
import threading
from collections.abc import Callable
from typing import Any, Protocol

from . import forks, uwsgi_exit

LAST = -1_000
"""Below the priority of all of multiprocessing's own finalizers."""


class Started(Protocol):
    """A client that may have a session."""

    at_exit: Callable[[], None]

    def close_if_dropped(self) -> None: ...


_started: set[Started] = set()
_finalized = 0
"""PID of the multiprocessing or billiard child that has the exit hook installed."""
_exited = 0


def register(client: Started) -> None:
    """Close `client` when the process exits."""
    global _finalized
    for other in list(_started):
        other.close_if_dropped()
    _started.add(client)
    if _finalized != os.getpid() and _hook_child_exit():
        _finalized = os.getpid()


def _hook_child_exit() -> bool:
    """Children of multiprocessing and billiard run no `atexit` handlers. Return False in others."""
    process: Any = sys.modules.get("multiprocessing.process")
    if process is None:
        return False
    current = process.current_process()
    billiard: Any = sys.modules.get("billiard.process")
    if billiard is not None and isinstance(current, billiard.BaseProcess):
        _hook_pool_worker(getattr(current, "_target", None))
        hook = _at_exit  # billiard does not wait for threads
    elif process.parent_process() is not None and hasattr(threading, "_shutdown"):
        hook = _at_child_exit
    else:
        return False
    from multiprocessing.util import Finalize

    Finalize(None, hook, exitpriority=LAST)
    return True


def _hook_pool_worker(worker: Any) -> None:
    """A billiard pool's process, as in Celery, runs no finalizers: only `on_exit`."""
    pool: Any = sys.modules.get("billiard.pool")
    if pool is None or not isinstance(worker, pool.Worker) or not hasattr(worker, "on_exit"):
        return
    on_exit = worker.on_exit

    def close_last(pid: int, code: int) -> None:
        try:
            if on_exit is not None:
                on_exit(pid, code)
        finally:
            _at_exit()

    worker.on_exit = close_last


def unregister(client: Started) -> None:
    _started.discard(client)


def has_exited() -> bool:
    """Whether the exit hook has run. Nothing closes a client that connects after that."""
    return _exited == os.getpid()


def _at_exit() -> None:
    global _exited
    forks.check()
    _exited = os.getpid()
    for client in list(_started):
        client.at_exit()
    _started.clear()


def _at_child_exit() -> None:
    """End the other threads first, since they may still use a client. Joining them is not enough:
    a thread pool stops only in `_shutdown`, which multiprocessing would call next."""
    try:
        threading._shutdown()  # type: ignore[attr-defined]
    finally:
        _at_exit()


atexit.register(_at_exit)
uwsgi_exit.register(_at_exit)
