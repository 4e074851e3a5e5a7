"""Tells a signal handler's exception from an error of the code that it interrupted.

A handler can raise anywhere on the main thread, and any class: Celery's soft time limit is a plain
`Exception`, and many deadlines raise `TimeoutError`, which is an `OSError`. So an `except` clause
that drops or converts errors on an application's thread first calls `reraise_if_from_signal`.
"""

from __future__ import annotations

import inspect
import traceback
from types import FrameType


def is_from_signal(error: BaseException) -> bool:
    """A handler is the function in the traceback that got its caller's frame as an argument.

    `signal.getsignal` cannot tell, because a handler may have replaced itself.
    """
    callers: set[FrameType] = set()
    for frame, _ in traceback.walk_tb(error.__traceback__):
        if callers and any(type(one) is FrameType and one in callers for one in _arguments(frame)):
            return True
        callers.add(frame)
    return False


def reraise_if_from_signal(error: BaseException) -> None:
    if is_from_signal(error):
        raise error


def _arguments(frame: FrameType) -> list[object]:
    names, rest_name, _, values = inspect.getargvalues(frame)
    rest = values.get(rest_name or "")
    return [*map(values.get, names), *(rest if type(rest) is tuple else ())]
