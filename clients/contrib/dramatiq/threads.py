"""Knows which threads an actor has started, itself or through a pool.

A thread inherits no context and does not know its parent. So a worker's process wraps
`Thread.start`, as tracing libraries do.
"""

from __future__ import annotations

import functools
import threading
from collections.abc import Callable
from weakref import WeakSet

of_actors: WeakSet[threading.Thread] = WeakSet()


@functools.cache
def watch(is_in_actor: Callable[[], bool]) -> None:
    """From now on, add to `of_actors` each thread whose parent `is_in_actor`."""
    start = threading.Thread.start

    @functools.wraps(start)
    def note_and_start(thread: threading.Thread) -> None:
        if is_in_actor():
            of_actors.add(thread)
        start(thread)

    threading.Thread.start = note_and_start  # type: ignore[method-assign, assignment]
