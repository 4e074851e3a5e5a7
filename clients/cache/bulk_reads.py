"""Reads many keys past the near cache, with one request to each of their homes.

A response may omit keys, and those are read in bulk again. If they did not fit, the next request is
smaller. If their home has changed or does not answer, the first of them is read alone. That read
waits for whatever is wrong, or reports it. Meanwhile the client finds the homes.
"""

from __future__ import annotations

from collections.abc import Callable
from typing import Any

from ...protocols.mesi.messages import ENTRIES_BYTES, Entries, Entry
from ..core.cache.plugin import PLUGIN, CacheClientPlugin, node_read, node_read_many
from ..errors import expect
from ..runtime.channel import Channel
from .requests import parts, request_all

INDIRECT_KEYS = 100
"""For more keys, finding their homes costs less than reading them through a node's cache."""

MANY_AT_ONCE = 5
"""Concurrent batch reads of 1,000 keys each, limited so that the node can serve other clients."""

SEARCHES_MAX = 2
"""After so many searches for the homes, the keys are read through a node's cache. A node may lead a
partition and still refuse its reads."""


class BulkRead:
    """One call's reads. `found` gets the entry of each key."""

    def __init__(
        self, channel: Channel, cache: str, bounded: bool, found: dict[str, Entry]
    ) -> None:
        self._channel = channel
        self._cache = cache
        self._bounded = bounded
        self._found = found
        self._searches = 0

    async def run(self, keys: list[str], after_step: Callable[[], None] = lambda: None) -> None:
        """Read distinct keys. `after_step` may raise, to stop before values fill the memory."""
        plugin = self._plugin()
        if len(keys) > INDIRECT_KEYS and not (plugin and plugin.knows_homes):
            # Any read starts the search for the homes, which takes about as long as that read.
            await self._read_alone(keys[0])
            keys = keys[1:]
        count = len(keys)
        while keys:
            asked = keys[:count]
            omitted = await self._step(asked)
            after_step()
            keys = omitted + keys[count:]
            if keys:  # A node's cache may load more values than it can return.
                read = [len(entry.value) for key in asked if (entry := self._found.get(key))]
                count = max(1, ENTRIES_BYTES * len(read) // max(1, sum(read)))

    def _plugin(self) -> CacheClientPlugin | None:
        return self._channel.driver.plugins.get(PLUGIN)

    async def _step(self, keys: list[str]) -> list[str]:
        """Read at least one of the keys, and return the others."""
        plugin = self._plugin() if self._searches <= SEARCHES_MAX else None
        build = plugin.home_read_many if plugin else node_read_many
        omitted: list[str] = []
        stalled: tuple[str, float] | None = None
        for part in parts(build(self._cache, keys, self._bounded), MANY_AT_ONCE):
            calls: list[Any] = part
            for call, response in zip(calls, await request_all(self._channel, calls), strict=True):
                result = expect(response, Entries)
                rows = zip(call.operation.keys, result.entries, strict=True)
                if all(result.entries):
                    self._found.update(rows)  # type: ignore[arg-type]
                    continue
                self._found.update((key, entry) for key, entry in rows if entry is not None)
                left = [key for key in call.operation.keys if not self._found.get(key)]
                if stalled is None and (result.failure or not any(result.entries)):
                    stalled = left.pop(0), call.submitted_at
                omitted += left
        if stalled is not None:
            self._searches += 1
            await self._read_alone(*stalled)
        return omitted

    async def _read_alone(self, key: str, waiting_since: float = 0.0) -> None:
        """It continues the timeout of the read that omitted the key."""
        call = node_read(self._cache, key, self._bounded)
        call.submitted_at = waiting_since
        [result] = await request_all(self._channel, [call])
        self._found[key] = expect(result, Entry)
