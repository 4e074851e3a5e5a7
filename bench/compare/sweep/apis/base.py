"""What the classes of this package share.

A feature is a coroutine, so that it is written once for blocking and async clients. With a blocking
client it never suspends, and runs without an event loop.
"""

from __future__ import annotations

import multiprocessing
import os
import time
from collections.abc import Callable
from contextlib import AsyncExitStack
from typing import Any

import msgspec

SITE = "BENCH_SITE"
"""The environment variable in which a framework's worker gets its `Site`."""
WAIT_S = 30
POLL_S = 0.002
"""The interval of a library that can only poll."""


class Backlog(msgspec.Struct):
    """No-op tasks that store no results. The first `warm_up` of these `size` are not timed."""

    warm_up: int
    size: int

    def task(self) -> Callable[[], None]:
        """Return the task's body, which prints the times of the two tasks that bound the run."""
        started = multiprocessing.get_context("fork").Value("q")  # A prefork pool shares it.

        def noop() -> None:
            with started.get_lock():
                started.value = number = started.value + 1
            if number in (self.warm_up, self.size):
                os.write(1, b"%f\n" % time.monotonic())

        return noop


def echo(value: Any) -> Any:
    return value


class Site(msgspec.Struct):
    """A running system. `urls` are coterie's endpoints, or the URL of a peer. `queue` is a new
    name, for a framework's tasks."""

    system: str
    urls: list[str]
    http: str
    directory: str
    queue: str
    backlog: Backlog | None = None

    @classmethod
    def of_this_worker(cls) -> Site:
        return msgspec.json.decode(os.environ[SITE], type=cls)

    @property
    def is_ours(self) -> bool:
        return self.system == "coterie"

    @property
    def url(self) -> str:
        """The address as an adapter takes it."""
        return ";".join(self.urls).replace("tcp:", "coterie:")

    def task(self) -> Callable[..., Any]:
        """Return the body of a framework's only task."""
        return self.backlog.task() if self.backlog else echo


class Api:
    """One interface of one system. Its calls may return a result, or an awaitable of it."""

    def __init__(self, site: Site, is_async: bool, stack: AsyncExitStack) -> None:
        """Closing `stack` closes the connections."""
        self.site, self.is_async, self.stack = site, is_async, stack

    async def open(self) -> Api:
        """Connect, and return the object through which features prepare and check their data."""
        return self

    @staticmethod
    def worker(site: Site) -> list[str]:
        """Prepare a task framework's worker, and return its arguments for `python -m`."""
        return []


async def result_of(returned: Any) -> Any:
    return await returned if hasattr(returned, "__await__") else returned


class Awaited:
    """Makes each method of an object a coroutine function, whether it blocks or not."""

    def __init__(self, target: object) -> None:
        self._target = target

    def __getattr__(self, name: str) -> Any:
        method = getattr(self._target, name)

        async def call(*arguments: Any, **options: Any) -> Any:
            return await result_of(method(*arguments, **options))

        setattr(self, name, call)
        return call
