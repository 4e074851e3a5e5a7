"""Cache workload: writes, and reads at a home, through a node or through a near cache."""

from __future__ import annotations

import random
from typing import Any

import msgspec

from .....clients.core.cache import (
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
    Configure,
    Delete,
    Entries,
    Entry,
    Increment,
    Incremented,
    Name,
    Set,
    Take,
    Taken,
    Touch,
    Written,
    topic,
)
from ..checkers.cache import CACHE, EXPIRING, KEYS
from ..checkers.suite import Checkers
from ..client import SimulatedClient
from ..scenario import Scenario
from .base import Workload
from .write_back import COUNTERS, WriteBackLoop


class CacheWorkload(Workload):
    """Up to three concurrent loops of reads and writes. Some clients have a near cache."""

    plugin = "mesi"

    def __init__(self, client: SimulatedClient, source: random.Random, checkers: Checkers) -> None:
        super().__init__(client, source, checkers)
        self.checker = checkers.cache
        self.reads = source.choice((0.5, 0.8, 0.95))
        self.pace_s = source.choice((0.002, 0.01, 0.1))
        self._number = 0
        self.caches = CacheClientPlugin(
            client.core,
            client.now,
            list(client.endpoints),
            random.Random(source.getrandbits(62)),
            5.0,
        )
        client.core.add_plugin(self.caches)
        lines = client.scenario.caches.near if source.random() < 0.6 else 0
        self.lru = self.caches.open_lru(CACHE, lines) if lines else None
        if self.lru is not None:
            client.network.subscriptions[client.name] = (topic(CACHE),)

    @classmethod
    def draw(cls, scenario: Scenario, source: random.Random) -> int:
        return 1 if scenario.caches.enabled else 0

    def begin(self) -> None:
        setup = self.client.scenario.caches
        if setup.durable and not setup.share_bytes:
            self._start()
        else:
            self.checker.evicts = True
            self._configure(Configure(CACHE, setup.durable, setup.share_bytes, 1), 1)

    def _configure(self, operation: Configure, group: int) -> None:
        """Go on after a failure, which may leave the partitions with different settings."""
        if group == self.client.scenario.drawn.groups and operation.cache == CACHE:
            self._configure(msgspec.structs.replace(operation, cache=COUNTERS), 1)
        elif group == self.client.scenario.drawn.groups:
            self._start()
        else:
            call = Call("mesi", operation, group=group)
            call.future = lambda _: self.client.after(
                0, lambda: self._configure(operation, group + 1)
            )
            self.client.core.submit(call, self.client.now())

    def _start(self) -> None:
        if self.random.random() < 0.6:
            WriteBackLoop(self.client, self.random, self.caches, self.checker).step()
        chains = self.random.randint(1, 3)
        self.client.running += chains - 1
        for _ in range(chains):
            self._next()

    def _next(self) -> None:
        self.client.after(self.random.expovariate(1 / self.pace_s), self._step)

    def _step(self) -> None:
        if self.client.finishing:
            self.client.ended()
        elif self.random.random() < self.reads:
            if self.lru is None and self.random.random() < 0.2:
                self._read_many()
            else:
                self._read()
        else:
            self._write()

    # Reads

    def _read(self) -> None:
        key = self.random.choice((*KEYS, EXPIRING))
        name, bounded = (CACHE, key), self.random.random() < 0.15
        began, floor = self.client.scheduler.now, self.checker.floor(name)

        def ended(entry: Any) -> None:
            if type(entry) is Entry:
                if bounded:
                    self.checker.bounded(self.client.name, name, began, entry)
                else:
                    self.checker.read(self.client.name, name, floor, entry)
            self._next()

        if self.lru is None:
            build = self.random.choice((node_read, self.caches.home_read))
            reading = build(CACHE, key, bounded)
        else:
            self.checker.counts["near"] += 1
            line = self.lru.hit_bounded(name) if bounded else self.lru.hit(name)
            if line is not None:
                self.checker.counts["hits"] += 1
                ended(Entry(line.version, line.value or b"", line.state))
                return
            reading = near_read(name, bounded, may_bypass=True)
        reading.future = lambda call: ended(call.result)
        self.caches.submit(reading, self.client.now())

    def _read_many(self) -> None:
        floors = {key: self.checker.floor((CACHE, key)) for key in KEYS}
        pending = self.caches.home_read_many(CACHE, KEYS, False)

        def ended(call: Any) -> None:
            if type(call.result) is Entries:
                for key, entry in zip(call.operation.keys, call.result.entries, strict=True):
                    if entry is not None:
                        self.checker.read(self.client.name, (CACHE, key), floors[key], entry)
            pending.remove(call)
            if not pending:
                self._next()

        for call in pending:
            call.future = ended
            self.caches.submit(call, self.client.now())

    # Writes

    def _write(self) -> None:
        key = self.random.choice((*KEYS, EXPIRING))
        name, operation = (CACHE, key), self._draw(key)
        # A touch does not change the version.
        floor = self.checker.floor(name) if type(operation) is not Touch else 0

        def ended(call: Call) -> None:
            if type(call.result) is Cleared:
                self.checker.cleared(group, call.result.version)
            else:
                self._wrote(name, floor, operation, call.result)
            self._next()

        group = 0
        if type(operation) is Clear:
            group = self.random.randint(1, self.client.scenario.drawn.groups - 1)
            call = Call("mesi", operation, group=group, future=ended)
            self.client.core.submit(call, self.client.now())
        elif self.lru is not None:
            near = WriteRequest(
                operation=operation, key=partition_key(name), name=name, future=ended
            )
            self.caches.submit(near, self.client.now())
        else:
            call = Call("mesi", operation, key=partition_key(name), future=ended)
            self.client.core.submit(call, self.client.now())

    def _draw(self, key: str) -> Any:
        draw = self.random.random()
        self._number += 1
        value = f"{self.client.name}/{self._number}".encode()
        if key == EXPIRING:
            ttl_us = round(self.random.random() * 2e6) + 1
            if draw > 0.8:
                return Increment(CACHE, key, ttl_us=ttl_us)
            return Touch(CACHE, key, ttl_us) if draw < 0.2 else Set(CACHE, key, value, ttl_us)
        if draw < 0.05:
            for each in KEYS:
                self.checker.deleting[CACHE, each] = True
            return Clear(CACHE)
        if draw < 0.2:
            self.checker.deleting[CACHE, key] = True
            return Delete(CACHE, key) if draw < 0.15 else Take(CACHE, key)
        if draw < 0.3:
            return Cas(CACHE, key, value, int(self.checker.known.get((CACHE, key), 0)))
        if draw < 0.35:
            return Add(CACHE, key, value)
        if draw < 0.4 and self.client.scenario.caches.lines == 1:
            return Increment(CACHE, key)
        return Set(CACHE, key, value)

    def _wrote(self, name: Name, floor: float, operation: Any, result: Any) -> None:
        if type(result) is Written and result.done:
            value = operation.value if type(operation) in (Set, Cas, Add) else None
            self.checker.wrote(name, floor, result.version, value)
        elif type(result) is Incremented:
            self.checker.wrote(name, floor, result.version, b"%d" % result.value)
        elif type(result) is Taken:
            self.checker.counts["writes"] += 1
