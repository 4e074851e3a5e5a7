"""Tells a job that exits from a process that is told to exit.

An async handler usually runs on the main thread, so a signal handler's exception passes through it.
That must end the program, while the job's own `sys.exit()` only fails its message.
"""

from __future__ import annotations

import signal
import threading
import traceback

from ...bus.signals import is_from_signal


def is_exit_by_signal(error: BaseException) -> bool:
    if not isinstance(error, SystemExit | KeyboardInterrupt):
        return False
    if threading.current_thread() is not threading.main_thread():
        return False
    handlers = list(map(signal.getsignal, signal.valid_signals()))
    if isinstance(error, KeyboardInterrupt) and signal.default_int_handler in handlers:
        return True  # That handler leaves no frame, and Ctrl-C must never be swallowed.
    # A handler that is still installed is known even if it has deleted its arguments.
    codes = [getattr(handler, "__code__", None) for handler in handlers]
    frames = traceback.walk_tb(error.__traceback__)
    return is_from_signal(error) or any(frame.f_code in codes for frame, _ in frames)
