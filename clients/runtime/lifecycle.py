"""Closes open sessions when the process exits, so that their locks are freed at once."""

from __future__ import annotations

import atexit
import os
import sys
import threading
from collections.abc import Callable
from typing import Any, Protocol

from . import forks

LAST = -1_000
"""Below the priority of all of multiprocessing's own finalizers."""


class Started(Protocol):
    """A client that may have a session."""

    at_exit: Callable[[], None]

    def close_if_dropped(self) -> None: ...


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
    Finalize(None, _at_child_exit, exitpriority=LAST)


def unregister(client: Started) -> None:
    _started.discard(client)


def _at_exit() -> None:
    forks.check()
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
