"""A near cache that is read so rarely that its leases expire in between."""

from __future__ import annotations

import asyncio
from functools import partial

from .....clients.core.cache.plugin import CacheClientPlugin
from ..checkers.cache import HOT_KEYS, KEYS
from .cache_calls import CacheCalls
from .process import Process

LAPSE_S = (1.05, 1.4)
"""From the end of a round of reads until its leases have expired, at the holder and the home."""

LATE_ROUNDS = 3
"""Faults often replace a home before its leases are renewed. If they always did, the reader goes on
for up to so many rounds after them. Frames are still lost and reordered then."""

SPREAD_S = (0.0, 0.002, 0.05)
"""A round's reads join the renewal, race its response or follow it."""


def start(process: Process) -> None:
    """It needs a process of its own, since any other use of the cacher renews the leases."""
    process.spawn(_run(process))


async def _run(process: Process) -> None:
    """Read all keys, let the leases expire, and often change one key before reading again."""
    source, plugin = process.random, process.host.driver.plugin(CacheClientPlugin)
    keys = [source.choice(HOT_KEYS), *source.sample(KEYS[len(HOT_KEYS) :], 3)]
    modes = [mode for mode in process.scenario.caches.modes if not mode.write_back]
    readers = [CacheCalls(process, mode, len(keys)) for mode in modes]
    writers = [CacheCalls(process, mode, 0) for mode in modes]
    reads = [partial(cache.read, key) for cache in readers for key in keys]
    late_rounds = 0
    while True:
        late_rounds += process.finishing
        await process.attempt_all(lambda read: read(), reads, spread_s=source.choice(SPREAD_S))
        has_revalidated = plugin.cacher is not None and plugin.cacher.counts["revalidated"] > 0
        if has_revalidated:
            process.reach("revalidation")
        if late_rounds >= LATE_ROUNDS or (process.finishing and has_revalidated):
            return
        await asyncio.sleep(source.uniform(*LAPSE_S))
        if process.chance(0.7):
            await process.attempt(source.choice(writers).write(source.choice(keys)))
