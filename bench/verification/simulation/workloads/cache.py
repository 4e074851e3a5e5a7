"""Cache workload: concurrent loops of reads and writes on all caches of the run."""

from __future__ import annotations

import random
from collections.abc import Callable, Sequence
from functools import partial

from .....protocols.mesi.messages import topic
from ..checkers.cache import EXPIRING, HOT_KEYS, KEYS
from ..checkers.suite import Checkers
from ..client import SimulatedClient
from ..mix import CacheMode
from ..scenario import Scenario
from .base import Workload
from .cache_calls import CacheCalls, add_cache_plugin
from .cache_keys import CacheKeysLoop
from .declaration import Declaration
from .write_back import WriteBackLoops

BURST_CALLS, BURST_S = 12, 0.002
"""Enough overlapping calls to make a client busy."""


class CacheWorkload(Workload):
    """A loop makes one call at a time, and sometimes a burst, as concurrent tasks do."""

    plugin = "mesi"

    def __init__(self, client: SimulatedClient, source: random.Random, checkers: Checkers) -> None:
        super().__init__(client, source, checkers)
        self._reads = source.choice((0.5, 0.5, 0.8, 0.95))
        self._pace_s = source.choice((0.01, 0.03, 0.1))
        self._bursts = source.choice((0.0, 0.02, 0.1))
        self._eager = source.choice((0.0, 0.5, 0.8))
        """How often a loop makes its next call in the turn in which the last one ended."""
        self._lines = client.scenario.caches.near if source.random() < 0.75 else 0
        self._races = source.choice((0.2, 0.5, 0.8))
        self._caches: list[CacheCalls] = []
        self._racers: dict[str, Callable[[str], None]] = {}
        self._plugin = add_cache_plugin(client, source)
        client.before_flush = self._race_invalidations

    @classmethod
    def draw(cls, scenario: Scenario, source: random.Random) -> int:
        return 1 if scenario.caches.enabled else 0

    def begin(self) -> None:
        for mode in self.client.scenario.caches.modes:
            if not mode.write_back or self.random.random() < 0.7:
                Declaration(self.client, mode, self.checkers.reached, self._open).start()
        if listed := self.client.scenario.listed_cache:
            Declaration(self.client, listed, self.checkers.reached, self._open_listed).start()
        loops = self.random.randint(1, 3)
        self.client.running += loops - 1
        for _ in range(loops):
            self._rest()

    def _open(self, mode: CacheMode) -> None:
        client, checker = self.client, self.checkers.caches[mode.name]
        arguments = (client, self.random, self._plugin, checker, self.checkers.reached)
        if mode.write_back:
            loops = WriteBackLoops(*arguments)
            self._racers[mode.name] = loops.race
            loops.start()
        else:
            self._caches.append(CacheCalls(*arguments, self._lines))
            self._racers[mode.name] = partial(self._race, self._caches[-1])
        if mode.write_back or self._lines:
            subscriptions = client.network.subscriptions
            subscriptions[client.name] = (*subscriptions.get(client.name, ()), topic(mode.name))

    def _open_listed(self, mode: CacheMode) -> None:
        client, checker = self.client, self.checkers.cache_keys
        assert checker is not None
        source = client.scenario.stream(f"{mode.name}/{client.name}")
        CacheKeysLoop(client, source, self._plugin, checker, self.checkers.reached).start()

    def _rest(self) -> None:
        self.client.after(self.random.expovariate(1 / self._pace_s), self._step)

    def _step(self) -> None:
        if self.client.finishing:
            self.client.ended()
            return
        burst = self.random.random() < self._bursts
        left = self.random.randint(4, BURST_CALLS) if burst else 1
        began_s = self.client.scheduler.now

        def done() -> None:
            nonlocal left
            left -= 1
            if left:
                return
            if self.client.scheduler.now > began_s and self.random.random() < self._eager:
                self._step()
            else:
                self._rest()

        if not burst:
            self._call(self.random.choice(self._caches), (*HOT_KEYS, EXPIRING), self._reads, done)
            return
        cache, reads = self.random.choice(self._caches), self.random.choice((0.0, 0.5, 1.0))
        for _ in range(left):
            self.client.after(self.random.random() * BURST_S, self._call, cache, KEYS, reads, done)

    def _call(
        self, cache: CacheCalls, keys: Sequence[str], reads: float, done: Callable[[], None]
    ) -> None:
        key = self.random.choice(keys)
        if self.random.random() >= reads:
            cache.write(key, done)
            self.client.scheduler.at(self.client.scheduler.now, self._note_pacing)
        elif cache.lru is None and self.random.random() < 0.2:
            cache.read_many(HOT_KEYS, done)
        else:
            cache.read(key, done)

    def _race_invalidations(self) -> None:
        """Use a key in the turn that acknowledges its invalidation, and let either message arrive
        first. Chance alone rarely does."""
        cacher = self._plugin.cacher
        if cacher is not None and not self.client.finishing:
            for cache, key in [name for acks in cacher.invalidator.acks.values() for name in acks]:
                if key and cache in self._racers and self.random.random() < self._races:
                    self._racers[cache](key)
                    if self.random.random() < 0.5:
                        self.client.network.reorder_next(self.client.name)

    def _race(self, cache: CacheCalls, key: str) -> None:
        self.client.running += 1
        self._call(cache, (key,), 0.5, self.client.ended)

    def _note_pacing(self) -> None:
        """Runs after the client's turn, when only the pacer can still hold a write."""
        writes = self._plugin._writes
        if writes is not None and writes.pacer.held:
            self.checkers.reached.add("paced_writes")
        if self._plugin._core._partition_calls.backlog.holding:
            self.checkers.reached.add("held_calls")
