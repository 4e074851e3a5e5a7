"""Tells a job that exits from a process that is told to exit.

An async handler usually runs on the main thread, so a signal handler's exception passes through it.
That must end the program, while the job's own `sys.exit()` only fails its message.
"""

from __future__ import annotations

import inspect
import signal
import threading
import traceback
from itertools import pairwise
from types import FrameType


def is_exit_by_signal(error: BaseException) -> bool:
    if not isinstance(error, SystemExit | KeyboardInterrupt):
        return False
    if threading.current_thread() is not threading.main_thread():
        return False
    handlers = map(signal.getsignal, signal.valid_signals())
    if isinstance(error, KeyboardInterrupt) and signal.default_int_handler in handlers:
        return True  # That handler leaves no frame, and Ctrl-C must never be swallowed.
    frames = [frame for frame, _ in traceback.walk_tb(error.__traceback__)]
    return any(_interrupts(inner, outer) for outer, inner in pairwise(frames))


def _interrupts(inner: FrameType, outer: FrameType) -> bool:
    """A signal handler gets the interrupted frame as an argument, though it may delete that."""
    for handler in map(signal.getsignal, signal.valid_signals()):
        if getattr(handler, "__code__", None) is inner.f_code:
            return True
    names, varargs, _, values = inspect.getargvalues(inner)
    rest = values.get(varargs or "")
    arguments = [*map(values.get, names), *(rest if isinstance(rest, tuple) else ())]
    return any(argument is outer for argument in arguments)
