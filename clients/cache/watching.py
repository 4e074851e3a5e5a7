"""The streams behind `Cache.watch`.

They are no async generators, which would be closed with any event loop running on a sync caller's
thread, or when one `anext` is cancelled.
"""

from __future__ import annotations

import contextlib
from collections.abc import AsyncIterator, Awaitable, Callable
from typing import Any

from ...bus import timers
from ...protocols.mesi.messages import Entry, Name, WatchedKey, WatchKey
from ..arguments import check_name
from ..core.cache.plugin import node_read
from ..core.cache.watches import WatchRequest
from ..core.policy import KEEPALIVE_S
from ..errors import NO_EFFECT_ERRORS, Indeterminate, expect
from ..runtime.channel import Channel


class EntryWatcher(AsyncIterator[Entry]):
    """Yields a key's entry whenever its version differs from the last. It waits out outages.

    `prepare` stores the cache's settings.
    """

    def __init__(
        self, channel: Channel, name: Name, prepare: Callable[[], Awaitable[None]]
    ) -> None:
        check_name(name[1], "cache key")
        self._channel = channel
        self._prepare = prepare
        self._query = WatchKey(*name)
        """With the version that was read last."""
        self._yielded = self._gone = -1
        """The version that was yielded last, and the last one that was followed by an absence."""

    async def __anext__(self) -> Entry:
        while True:
            with contextlib.suppress(*NO_EFFECT_ERRORS, Indeterminate):
                entry = await self._read()
                self._query = WatchKey(self._query.cache, self._query.key, entry.version)
                # A new home may let a value expire a little later than the old one did.
                if entry.version not in (self._yielded, self._gone):
                    self._gone = self._gone if entry.version else self._yielded
                    self._yielded = entry.version
                    return entry
            await self._channel.run(lambda: timers.sleep(KEEPALIVE_S))

    async def _read(self) -> Entry:
        """Wait for a change. If the home is out of this client's reach, ask any node at once."""
        await self._prepare()
        channel, query = self._channel, self._query
        with contextlib.suppress(*NO_EFFECT_ERRORS):
            found = expect(await channel.request(WatchRequest(operation=query), True), WatchedKey)
            return Entry(found.version, found.value)
        return expect(await channel.request(node_read(query.cache, query.key, False), True), Entry)


class ValueWatcher(AsyncIterator[Any]):
    """Decodes the entries. It goes on after one that cannot be decoded."""

    def __init__(self, entries: EntryWatcher, decode: Callable[[Entry], Any]) -> None:
        self._entries = entries
        self._decode = decode

    async def __anext__(self) -> Any:
        return self._decode(await anext(self._entries))
