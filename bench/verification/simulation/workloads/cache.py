"""Concurrent tasks that read and write all caches of the run."""

from __future__ import annotations

from collections.abc import Awaitable, Callable
from functools import partial

from .....clients.core.cache.plugin import CacheClientPlugin
from .....clients.core.core import Core
from ..checkers.cache import EXPIRING, HOT_KEYS, KEYS
from ..mix import ROOMY_CACHE
from .cache_calls import CacheCalls
from .memory_pressure import squeeze_caches
from .process import Process
from .write_back import WriteBackUser

BURST_CALLS, BURST_S = 12, 0.002
"""Enough overlapping calls to make a client busy."""

CANCELS = 0.05

BATCHES = 0.15
"""The part of the calls that name several keys."""

FILL_PACE_S = 0.05
"""A cache evicts for room only if it has several keys by the time that a node is full."""


def start(process: Process) -> None:
    if process.scenario.caches.enabled:
        user = CacheUser(process)
        for _ in range(process.random.randint(1, 3)):
            process.spawn(user.run())
        if ROOMY_CACHE in process.scenario.caches.modes:
            roomy = CacheCalls(process, ROOMY_CACHE, near=0)
            process.repeat(lambda: roomy.write(*_some_keys(process)), FILL_PACE_S)
            process.spawn(squeeze_caches(process))


def _some_keys(process: Process, first: str = "") -> list[str]:
    """One key, or sometimes a batch."""
    keys = [first or process.random.choice(KEYS)]
    if process.chance(BATCHES):
        keys += process.random.sample(KEYS, process.random.randint(2, len(KEYS)))
    return list(dict.fromkeys(keys))


class CacheUser:
    def __init__(self, process: Process) -> None:
        choice = process.random.choice
        self._process = process
        self._reads = choice((0.5, 0.5, 0.8, 0.95))
        self._pace_s = choice((0.01, 0.03, 0.1))
        self._bursts = choice((0.0, 0.02, 0.1))
        self._eager = choice((0.0, 0.5, 0.8))
        """How often a task makes its next call in the turn in which the last one ended."""
        self._races = choice((0.2, 0.5, 0.8))
        self._caches: list[CacheCalls] = []
        self._racers: dict[str, Callable[[str], Awaitable[None]]] = {}
        near = process.scenario.caches.near if process.chance(0.75) else 0
        for mode in process.scenario.caches.modes:
            if not mode.write_back:
                self._caches.append(CacheCalls(process, mode, near))
                self._racers[mode.name] = partial(self._call, self._caches[-1], 0.5)
            elif process.chance(0.7):
                self._racers[mode.name] = WriteBackUser(process, mode).write
        self._plugin = process.host.driver.plugin(CacheClientPlugin)
        if process.chance(0.5):
            self._plugin.gather_calls = 4  # Simulated clients have few calls in flight.
        process.host.after_receive.append(self._race_invalidations)
        process.host.after_send.append(self._note_pacing)

    async def run(self) -> None:
        """Make one call at a time, and sometimes a burst."""
        process, choice = self._process, self._process.random.choice
        while not process.finishing:
            cache, began_s = choice(self._caches), process.scheduler.now
            if process.chance(self._bursts):
                keys = process.random.choices(KEYS, k=process.random.randint(4, BURST_CALLS))
                call = partial(self._call, cache, choice((0.0, 0.5, 1.0)))
                await process.attempt_all(call, keys, CANCELS, BURST_S)
            else:
                key = choice((*HOT_KEYS, EXPIRING))
                await process.attempt(self._call(cache, self._reads, key), CANCELS)
            if process.scheduler.now == began_s or not process.chance(self._eager):
                await process.rest(self._pace_s)

    async def _call(self, cache: CacheCalls, reads: float, key: str) -> None:
        process = self._process
        keys = _some_keys(process, key)
        if not process.chance(reads):
            await cache.write(*keys)
        else:
            await cache.read(*keys)

    def _race_invalidations(self, core: Core) -> None:
        """Use a key in the turn that acknowledges its invalidation, and let either message arrive
        first. Chance alone rarely does."""
        process, cacher = self._process, self._plugin.cacher
        if cacher is not None and not process.finishing:
            for cache, key in [name for acks in cacher.invalidator.acks.values() for name in acks]:
                if key and cache in self._racers and process.chance(self._races):
                    process.spawn(process.attempt(self._racers[cache](key)))
                    if process.chance(0.5):
                        process.host.network.reorder_next(process.name)

    def _note_pacing(self, core: Core) -> None:
        """After a flush, only the pacer can still hold a write."""
        if self._plugin._writes is not None and self._plugin._writes.pacer.held:
            self._process.reach("paced_writes")
