"""Opens the caches of a run, and shows a program the calls behind a cache's methods.

The checkers order reads and writes by their versions, which most methods do not return.
"""

from __future__ import annotations

from collections.abc import Sequence
from contextvars import ContextVar
from typing import Any

from msgspec.structs import replace

from .....clients.cache.cache import AsyncCache
from .....clients.core.core import Call
from .....protocols.mesi.messages import ListKeys
from ..mix import CacheMode
from .process import Process

PAGE_KEYS_MAX = 3

_calls: ContextVar[list[Any]] = ContextVar("calls")


def open_cache(process: Process, mode: CacheMode, **options: Any) -> AsyncCache:
    if mode.evicts:
        max_bytes = mode.max_bytes * len(process.checkers.partitions)
        options.update(durable=mode.durable, max_bytes=max_bytes or None)
    cache = process.client.cache(mode.name, **options)
    tap: Any = _Tap(process)
    cache._channel = tap
    if not cache._write_back:
        cache._singly_max = 1  # The caches have few keys.
    return cache


def tap_calls() -> list[Any]:
    """Return a list that gets this task's next calls."""
    _calls.set([])
    return _calls.get()


class _Tap:
    """A `Channel`. It also makes pages tiny, so that writes and failovers fall between them."""

    def __init__(self, process: Process) -> None:
        self.driver = process.host.driver
        self._random = process.random

    def __getattr__(self, name: str) -> Any:
        return getattr(self.driver, name)

    async def request(self, call: Call, cancel: bool = False) -> Any:
        return await self.driver.request(self._note(call), cancel)

    def submit_all(self, calls: Sequence[Call]) -> None:
        self.driver.submit_all([self._note(call) for call in calls])

    def _note(self, call: Call) -> Call:
        if type(call.operation) is ListKeys:
            call.operation = replace(call.operation, count=self._random.randint(1, PAGE_KEYS_MAX))
        _calls.get([]).append(call)
        return call
