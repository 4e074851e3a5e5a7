"""Asks the kernel which connections of a socket have hung up, or have received something.

A listening socket can have thousands, so on Linux it uses epoll, whose cost does not grow with the
idle ones. Others use poll(), which needs no descriptor and is not shared with a forked child.
"""

from __future__ import annotations

import contextlib
import select
import sys
from typing import Any

from ..unpatched import unpatched


class Pollers:
    """Follows descriptors that libzmq owns, and may close at any time."""

    def __init__(self, events: int, *, many: bool) -> None:
        """`events` is a descriptor that counts as `hung_up` while it is readable."""
        self._hangups: Any = unpatched("select", "poll")()
        self._input: Any = None
        if many and sys.platform == "linux":
            with contextlib.suppress(OSError):  # out of descriptors
                epoll = unpatched("select", "epoll")
                self._hangups, self._input = epoll(), epoll()
        self._hangups.register(events, select.POLLIN)

    def add(self, descriptor: int) -> None:
        with contextlib.suppress(OSError):  # it has been closed, and that event is next
            self._hangups.register(descriptor, 0)  # reports only errors and hang-ups
            if self._input is not None:
                # epoll forgets an event unless the descriptor is still ready, and libzmq has long
                # read the input by then. But the connection is still writable.
                self._input.register(descriptor, select.EPOLLIN | select.EPOLLOUT | select.EPOLLET)

    def remove(self, descriptor: int) -> None:
        with contextlib.suppress(OSError):  # closing it has removed it from epoll
            self._hangups.unregister(descriptor)
            if self._input is not None:
                self._input.unregister(descriptor)

    def hung_up(self) -> list[tuple[int, int]]:
        """(descriptor, events) pairs."""
        return self._hangups.poll(0)  # type: ignore[no-any-return]

    def take_active(self) -> list[int] | None:
        """The descriptors with input since the last call, or None if that is unknown. It can miss
        one whose send buffer is full."""
        return None if self._input is None else [found for found, _ in self._input.poll(0)]

    def close(self) -> None:
        if self._input is not None:
            self._input.close()
            self._hangups.close()
        self._hangups, self._input = unpatched("select", "poll")(), None
