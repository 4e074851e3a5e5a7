"""Clients whose process ends, or forks.

The law: when an interpreter exits, sessions still open are ended, so that their locks are free at
once; a forked child touches nothing of its parent's.
"""

from __future__ import annotations

import atexit
import os
import sys
import threading
from collections.abc import Callable
from typing import Any, Protocol


class Started(Protocol):
    """A client that may have a session."""

    at_exit: Callable[[], None]

    def forget(self) -> None: ...


_started: set[Started] = set()
_finalized = 0
"""The child process whose end is looked after."""


def begins(client: Started) -> None:
    """It is to be ended with the process."""
    global _finalized
    _started.add(client)
    process: Any = sys.modules.get("multiprocessing.process")
    if process is None or process.parent_process() is None or _finalized == os.getpid():
        return
    # Such a child leaves without `atexit`.
    from multiprocessing.util import Finalize

    _finalized = os.getpid()
    Finalize(None, _leave_child, exitpriority=0)


def has_ended(client: Started) -> None:
    """It has nothing left to end."""
    _started.discard(client)


def _leave() -> None:
    for client in list(_started):
        client.at_exit()
    _started.clear()


def _leave_child() -> None:
    """As an interpreter does: first the threads it waits for, which may use a client."""
    for thread in threading.enumerate():
        if not thread.daemon and thread is not threading.current_thread():
            thread.join()
    _leave()


def _forget() -> None:
    for client in list(_started):
        client.forget()
    _started.clear()


os.register_at_fork(after_in_child=_forget)
atexit.register(_leave)
