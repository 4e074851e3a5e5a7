"""Lets a running node wait for a file descriptor.

A burst of connections can take the last one before the node refuses them. Unlike a failed write, an
`open` that fails for that reason has changed nothing, so it is safe to repeat.
"""

from __future__ import annotations

import contextlib
import threading
import time
from collections.abc import Callable, Iterator
from typing import ParamSpec, TypeVar

from ..bus.zeromq.exhaustion import is_exhaustion

P = ParamSpec("P")
T = TypeVar("T")

RETRY_S = 0.01

_on_exhausted: Callable[[], None] | None = None


@contextlib.contextmanager
def freed_by(free: Callable[[], None]) -> Iterator[None]:
    """Make `with_descriptors` wait. This thread's loop frees descriptors by calling `free`, so a
    wait that blocks this thread must call it too."""
    global _on_exhausted
    thread = threading.get_ident()
    _on_exhausted = lambda: free() if threading.get_ident() == thread else None  # noqa: E731
    try:
        yield
    finally:
        _on_exhausted = None


def with_descriptors(function: Callable[P, T], /, *args: P.args, **kwargs: P.kwargs) -> T:
    """Call `function`, and within `freed_by` repeat it for as long as it lacks a descriptor."""
    while True:
        try:
            return function(*args, **kwargs)
        except Exception as error:
            on_exhausted = _on_exhausted
            if on_exhausted is None or not is_exhaustion(error):
                raise
        on_exhausted()
        time.sleep(RETRY_S)
