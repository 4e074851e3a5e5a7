"""Runs the client's exit hook where uWSGI skips Python's `atexit` handlers.

With gevent, or with `--skip-atexit-teardown`, it calls only `uwsgi.atexit`. That is one attribute,
which the application may also set, before or after it imports coterie.
"""

from __future__ import annotations

import sys
import weakref
from collections.abc import Callable
from typing import Any

from .uwsgi import call_after_outermost, has_flag

SKIP_TEARDOWN = "skip-atexit-teardown"


def register(callback: Callable[[], None]) -> None:
    """Call `callback` after the application's `uwsgi.atexit`, if no `atexit` handler follows."""
    uwsgi: Any = sys.modules.get("uwsgi")
    if not hasattr(uwsgi, "masterpid"):
        return
    if has_flag(SKIP_TEARDOWN) or (uwsgi.loop == b"gevent" and uwsgi.cores > 1):
        _wrap_hook(uwsgi, callback)


def _wrap_hook(uwsgi: Any, callback: Callable[[], None]) -> None:
    previous = getattr(uwsgi, "atexit", None)

    def hook() -> None:
        try:
            if previous is not None:
                previous()
        finally:
            if _is_last_call(uwsgi):
                _call_last(callback)

    # If the application replaces the hook, wrap the new one.
    weakref.finalize(hook, _wrap_hook, uwsgi, callback).atexit = False
    uwsgi.atexit = hook


def _is_last_call(uwsgi: Any) -> bool:
    """A worker's last request also calls the hook, but uWSGI waits only for the main greenlet."""
    gevent = sys.modules.get("gevent")
    if gevent is not None and gevent.getcurrent().parent is not None:
        return False
    return has_flag(SKIP_TEARDOWN) or uwsgi.worker_id() > 0  # mules and spoolers run `atexit`


def _call_last(callback: Callable[[], None]) -> None:
    """A hook of the application may have called ours, and go on to use its client."""
    if sys.getprofile():
        callback()
    else:
        call_after_outermost(callback, if_replaced=callback)
