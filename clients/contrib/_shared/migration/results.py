"""Reads the results that releases up to 0.9 stored, in a cache that evicts nothing.

Their workers go on writing there during an upgrade, and may share a task's attempts with later
workers. So whoever stores a result then calls `supersede`. A value that the earlier cache still has
is therefore the newer one, and no outdated value returns when its successor is evicted.
"""

from __future__ import annotations

from typing import NamedTuple

from ....cache.cache import AsyncCache, Cache


class EarlierResults(NamedTuple):
    """The cache with the plain name, such as `tasks.results`. Each call is safe to repeat."""

    cache: Cache

    def get(self, key: str) -> bytes | None:
        """Return what an earlier release stored. Read the result cache only after this."""
        value: bytes | None = self.cache.get(key)
        return value

    def supersede(self, key: str) -> None:
        """Drop what an earlier release stored. Call it after writing or deleting a result."""
        if self.cache.get(key) is not None:  # A read needs no commit.
            self.cache.delete(key)


class AsyncEarlierResults(NamedTuple):
    """As `EarlierResults`, on an event loop."""

    cache: AsyncCache

    async def get(self, key: str) -> bytes | None:
        value: bytes | None = await self.cache.get(key)
        return value

    async def supersede(self, key: str) -> None:
        if await self.cache.get(key) is not None:
            await self.cache.delete(key)
