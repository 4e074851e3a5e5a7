"""A near cache that is read so rarely that its leases expire in between."""

from __future__ import annotations

import random

from .....protocols.mesi.messages import topic
from ..checkers.cache import HOT_KEYS, KEYS
from ..checkers.suite import Checkers
from ..client import SimulatedClient
from ..mix import CacheMode
from ..scenario import Scenario
from .base import Workload
from .cache_calls import CacheCalls, add_cache_plugin
from .declaration import Declaration

LAPSE_S = (1.05, 1.4)
"""From the end of a round of reads until its leases have expired, at the holder and the home."""

LATE_ROUNDS = 3
"""Faults often replace a home before its leases are renewed. If they always did, the reader goes on
for up to so many rounds after them. Frames are still lost and reordered then."""

SPREAD_S = (0.0, 0.002, 0.05)
"""A round's reads join the renewal, race its response or follow it."""


class IdleReaderWorkload(Workload):
    """Reads all its keys, lets the leases expire, and often has one key changed before it reads
    again. It needs a client of its own, since any other use of the cacher renews the leases."""

    plugin = "mesi"

    def __init__(self, client: SimulatedClient, source: random.Random, checkers: Checkers) -> None:
        super().__init__(client, source, checkers)
        self._keys = [source.choice(HOT_KEYS), *source.sample(KEYS[len(HOT_KEYS) :], 3)]
        self._caches: list[CacheCalls] = []
        self._reading = 0
        self._late_rounds = 0
        self._plugin = add_cache_plugin(client, source)

    @classmethod
    def draw(cls, scenario: Scenario, source: random.Random) -> int:
        return 1 if scenario.caches.enabled else 0

    def begin(self) -> None:
        for mode in self.client.scenario.caches.modes:
            if not mode.write_back:
                Declaration(self.client, mode, self.checkers.reached, self._open).start()
        self._read_all()

    def _open(self, mode: CacheMode) -> None:
        client, checker = self.client, self.checkers.caches[mode.name]
        reached = self.checkers.reached
        self._caches.append(
            CacheCalls(client, self.random, self._plugin, checker, reached, len(self._keys))
        )
        subscriptions = client.network.subscriptions
        subscriptions[client.name] = (*subscriptions.get(client.name, ()), topic(mode.name))

    def _read_all(self) -> None:
        if self._is_done():
            self.client.ended()
            return
        self._late_rounds += self.client.finishing
        if not self._caches:
            self.client.later(self._read_all)
            return
        spread_s = self.random.choice(SPREAD_S)
        for cache in self._caches:
            for key in self._keys:
                self._reading += 1
                self.client.after(self.random.random() * spread_s, cache.read, key, self._on_read)

    def _is_done(self) -> bool:
        enough = self._has_revalidated() or self._late_rounds >= LATE_ROUNDS
        return self.client.finishing and enough

    def _has_revalidated(self) -> bool:
        cacher = self._plugin.cacher
        return cacher is not None and cacher.counts["revalidated"] > 0

    def _on_read(self) -> None:
        if self._has_revalidated():
            self.checkers.reached.add("revalidation")
        self._reading -= 1
        if self._reading:
            return
        if self._is_done():
            self.client.ended()
        else:
            self.client.after(self.random.uniform(*LAPSE_S), self._after_lapse)

    def _after_lapse(self) -> None:
        if self.random.random() < 0.3:
            self._read_all()
            return
        cache = self.random.choice(self._caches)
        cache.write(self.random.choice(self._keys), self._read_all, near=False)
