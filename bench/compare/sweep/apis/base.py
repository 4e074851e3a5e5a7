"""What the classes of this package share.

A feature is a coroutine, so that it is written once for blocking and async clients. With a blocking
client it never suspends, and runs without an event loop.
"""

from __future__ import annotations

import os
from contextlib import AsyncExitStack
from typing import Any

import msgspec

SITE = "BENCH_SITE"
"""The environment variable in which a framework's worker gets its `Site`."""
WAIT_S = 30
POLL_S = 0.002
"""The interval of a library that can only poll."""


class Site(msgspec.Struct):
    """A running system. `urls` are coterie's endpoints, or the URL of a peer."""

    system: str
    urls: list[str]
    http: str
    directory: str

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
