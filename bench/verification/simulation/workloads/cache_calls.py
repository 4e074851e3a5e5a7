"""One client's calls on one cache: writes, and reads at a home, at a node or in a near cache."""

from __future__ import annotations

import random
from collections.abc import Callable, Sequence
from typing import Any

from .....clients.core.cache.plugin import (
    CacheClientPlugin,
    WriteRequest,
    near_read,
    node_read,
    partition_key,
)
from .....clients.core.core import Call
from .....protocols.mesi.messages import (
    Add,
    Cas,
    Clear,
    Cleared,
    Delete,
    Entries,
    Entry,
    Increment,
    Incremented,
    Name,
    Set,
    Take,
    Touch,
    Written,
)
from ..checkers.cache import EXPIRING, KEYS, CacheChecker
from ..client import SimulatedClient


def add_cache_plugin(client: SimulatedClient, source: random.Random) -> CacheClientPlugin:
    own_source = random.Random(source.getrandbits(62))
    endpoints = list(client.endpoints)
    plugin = CacheClientPlugin(client.core, client.now, endpoints, own_source, client.timeout_s)
    if client.core.client % 2:
        plugin.gather_calls = 4  # Simulated clients have few calls in flight.
    client.core.add_plugin(plugin)
    return plugin


class CacheCalls:
    """Each method reports its result to the checker and then calls `done`. With `lines`, the calls
    go through a near cache of that size."""

    def __init__(
        self,
        client: SimulatedClient,
        source: random.Random,
        plugin: CacheClientPlugin,
        checker: CacheChecker,
        reached: set[str],
        lines: int,
    ) -> None:
        self._client = client
        self._random = source
        self._plugin = plugin
        self._checker = checker
        self._reached = reached
        self._cache = checker.mode.name
        self._number = 0
        self.lru = plugin.open_lru(self._cache, lines) if lines else None
        checker.on_written.append(self._look_up)

    def _look_up(self, name: Name) -> None:
        """Try the near cache as soon as any client's write has returned. A miss costs nothing."""
        if self.lru is not None and not self._client.crashed and (line := self.lru.hit(name)):
            entry = Entry(line.version, line.value or b"", line.state)
            self._checker.read(self._client.name, name, self._checker.floor(name), entry)

    def read(self, key: str, done: Callable[[], None]) -> None:
        client, checker = self._client, self._checker
        name, bounded = (self._cache, key), self._random.random() < 0.15
        began, floor = client.scheduler.now, checker.floor(name)

        def ended(entry: Any) -> None:
            if type(entry) is Entry:
                if bounded:
                    checker.bounded(client.name, name, began, entry)
                else:
                    checker.read(client.name, name, floor, entry)
                    if not entry.version:
                        checker.note_miss(client.name, name, began)
            done()

        if self.lru is None:
            call = self._random.choice((node_read, self._plugin.home_read))(*name, bounded)
        elif line := self.lru.hit_bounded(name) if bounded else self.lru.hit(name):
            self._reached.add("near_hit")
            ended(Entry(line.version, line.value or b"", line.state))
            return
        else:
            call = near_read(name, bounded, may_bypass=True)
        call.future = lambda call: ended(call.result)
        self._plugin.submit(call, client.now())
        if self.lru is not None and call.name is None:
            self._reached.add("near_bypass")

    def read_many(self, keys: Sequence[str], done: Callable[[], None]) -> None:
        client, checker, cache = self._client, self._checker, self._cache
        floors = {key: checker.floor((cache, key)) for key in keys}
        pending = self._plugin.home_read_many(cache, keys, False)

        def ended(call: Any) -> None:
            if type(call.result) is Entries:
                for key, entry in zip(call.operation.keys, call.result.entries, strict=True):
                    if entry is not None:
                        checker.read(client.name, (cache, key), floors[key], entry)
            pending.remove(call)
            if not pending:
                done()

        for call in pending:
            call.future = ended
            self._plugin.submit(call, client.now())

    def write(self, key: str, done: Callable[[], None], near: bool = True) -> None:
        client, name, operation = self._client, (self._cache, key), self._draw(key)
        # A touch does not change the version.
        floor = self._checker.floor(name) if type(operation) is not Touch else 0

        def ended(call: Call) -> None:
            if type(call.result) is Cleared:
                self._checker.cleared(call.group, call.result.version)
            else:
                self._wrote(name, floor, operation, call.result)
            done()

        if type(operation) is Clear:
            group = self._random.randint(1, client.scenario.drawn.groups - 1)
            client.submit("mesi", operation, ended, group=group)
        elif near and self.lru is not None:
            call = WriteRequest(
                operation=operation, key=partition_key(name), name=name, future=ended
            )
            self._plugin.submit(call, client.now())
        else:
            client.submit("mesi", operation, ended, key=partition_key(name))

    def _draw(self, key: str) -> Any:
        draw, cache, checker = self._random.random(), self._cache, self._checker
        self._number += 1
        value = f"{self._client.name}/{self._number}".encode()
        if key == EXPIRING:
            ttl_us = round(self._random.random() * 2e6) + 1
            if draw > 0.8:
                return Increment(cache, key, ttl_us=ttl_us)
            return Touch(cache, key, ttl_us) if draw < 0.2 else Set(cache, key, value, ttl_us)
        if draw < 0.15 and self._client.scenario.options.strict and not checker.mode.durable:
            return Set(cache, key, value)  # a deletion would excuse every later miss
        if draw < 0.02:
            checker.deleting.update((cache, each) for each in KEYS)
            return Clear(cache)
        if draw < 0.15:
            checker.deleting.add((cache, key))
            return Delete(cache, key) if draw < 0.1 else Take(cache, key)
        if draw < 0.25:
            version = int(checker.known.get((cache, key), 0))
            return Cas(cache, key, value, version, any_version=draw < 0.17)
        if draw < 0.3:
            return Add(cache, key, value)
        if draw < 0.35 and self._client.scenario.caches.lines == 1:
            return Increment(cache, key)
        return Set(cache, key, value)

    def _wrote(self, name: Name, floor: float, operation: Any, result: Any) -> None:
        if type(result) is Written and result.done:
            value = operation.value if type(operation) in (Set, Cas, Add) else None
        elif type(result) is Incremented:
            value = b"%d" % result.value
        else:
            return
        self._checker.note_stored(name)
        self._checker.wrote(name, floor, result.version, value)
        if self._checker.store is not None:
            self._reached.add("external_store")
        if not self._checker.mode.durable and self._client.scenario.deployment.node_delay_s > 0.05:
            self._reached.add("slow_volatile_write")
