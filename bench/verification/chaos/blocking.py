"""Gives the sync client the interface of the async one, so that each workload runs on both."""

from __future__ import annotations

from collections.abc import AsyncIterator
from functools import cache
from typing import Any

from ....clients.queues.message import Message
from ....clients.runtime.direct import DirectPath
from ....clients.sync import Client
from .log import Log


class Blocking:
    """A sync object whose methods are awaited. They block the thread and never suspend."""

    def __init__(self, target: Any) -> None:
        self._target = target

    def __getattr__(self, name: str) -> Any:
        attribute = getattr(self._target, name)

        async def call(*arguments: Any, **keywords: Any) -> Any:
            result = attribute(*arguments, **keywords)
            return Blocking(result) if isinstance(result, Message) else result

        return call if callable(attribute) else attribute

    async def __aiter__(self) -> AsyncIterator[Any]:
        for item in self._target:
            yield item


class BlockingClient:
    """Makes `Blocking` locks, fences, queues and caches."""

    def __init__(self, client: Client) -> None:
        self._client = client
        # Cache objects are reused, so that a forked child calls those of its parent.
        self.cache = cache(self.__getattr__("cache"))

    def __getattr__(self, name: str) -> Any:
        make = getattr(self._client, name)
        return lambda *arguments, **keywords: Blocking(make(*arguments, **keywords))


def count_direct_calls(log: Log) -> None:
    """Count this process's calls on the direct path. The client itself keeps no such statistics."""
    read, write = DirectPath.read, DirectPath.write

    def counted_read(path: DirectPath, calls: Any) -> None:
        read(path, calls)
        if calls[0].completed:
            log.count("direct reads")

    def counted_write(path: DirectPath, call: Any) -> bool:
        if done := write(path, call):
            log.count("direct writes")
        elif (attempt := path.unfinished) is not None and attempt.call is call:
            log.count("direct writes that the loop took over")
        return done

    DirectPath.read = counted_read  # type: ignore[method-assign,assignment]
    DirectPath.write = counted_write  # type: ignore[method-assign,assignment]
