"""Cache workload: writes, and reads through a node or a near cache."""

from __future__ import annotations

import random
from collections import deque
from typing import TYPE_CHECKING, Any

from .....clients.cache.core import (
    CacheClientPlugin,
    WriteRequest,
    near_read,
    node_read,
    partition_key,
)
from .....clients.core.core import Call
from .....protocols.mesi.eviction import Eviction
from .....protocols.mesi.messages import (
    Add,
    Cas,
    Clear,
    Cleared,
    Delete,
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
from .....protocols.mesi.plugin import MesiPlugin
from .....protocols.placement.ring import partition_of
from ..checkers.shadow import Violation
from ..store import SimulatedStore
from .base import Judgement, Program

if TYPE_CHECKING:
    from .....nodes.engine.engine import Engine
    from ..client import SimulatedClient
    from ..simulator import World

CACHE = "users"
KEYS = ("a", "b", "c", "d")
MORTAL = "t"
"""The only key that is written with a TTL."""

LEAST = 3
"""One partitioned run in this many uses the cache."""

BOUNDED_S = 0.25
SKEW = 1.03
UNSURE_S = 5.0
"""Reads are not checked for this long after the external store lost acknowledged data."""


class CacheWorld:
    def __init__(self, world: World) -> None:
        source = random.Random(f"{world.seed}/caches")
        self.there = world.drawn.groups > 1 and source.randrange(LEAST) == 0
        self.lines = source.choice((1, 3, 100))
        self.near = source.choice((0, 1, 3, 100))
        self.external = self.there and source.random() < 0.4
        self.deaf = source.choice((0.0, 0.0, 0.2, 1.0))
        self.eviction: Eviction = source.choice(("lru", "sieve"))
        self._random = source
        if self.external:
            world.store = SimulatedStore(world)

    def hears(self) -> bool:
        return not self.deaf or self._random.random() >= self.deaf


class CacheJudge(Judgement):
    def __init__(self, world: World) -> None:
        super().__init__(world)
        self.known: dict[Name, float] = {}
        """The highest version any client saw, plus 0.5 once the key was seen absent."""
        self.history: dict[Name, deque[tuple[float, float]]] = {}
        self.values: dict[tuple[Name, int], bytes] = {}
        self.deleting: dict[Name, bool] = {}
        """Keys that some client tried to delete."""
        self.counts = dict.fromkeys(("reads", "hits", "near", "bounded", "absent", "writes"), 0)
        self._lost = (0, 0.0)

    def floor(self, name: Name) -> float:
        """The oldest version that a read starting now may return."""
        self._look_at_store()
        return self.known.get(name, 0)

    def _look_at_store(self) -> None:
        """Forget what is known if the external store lost data: the cache is not to blame."""
        store = self.world.store
        losses = store.restarts + store.flushes if store is not None else 0
        if losses != self._lost[0]:
            self._lost = (losses, self.world.now + UNSURE_S)
        if self.world.now < self._lost[1]:
            self.known.clear()
            self.history.clear()

    def _know(self, name: Name, version: float) -> None:
        if version > self.known.get(name, 0):
            self.known[name] = version
            history = self.history.setdefault(name, deque(maxlen=1_000))
            history.append((self.world.now, version))

    def wrote(self, name: Name, floor: float, version: int, value: bytes | None) -> None:
        """Check a completed write. Its version must exceed `floor`, taken when it started."""
        self._look_at_store()
        if version <= floor:
            raise Violation(f"a write of {name} has version {version} after {floor}")
        self.counts["writes"] += 1
        if value is not None and self.values.setdefault((name, version), value) != value:
            raise Violation(f"two values of {name} have the version {version}")
        self._know(name, version)

    def cleared(self, group: int, version: int) -> None:
        """Record a completed clear of the group's keys."""
        self._look_at_store()
        self.counts["writes"] += 1
        for key in (*KEYS, MORTAL):
            if partition_of(f"{CACHE}/{key}", self.world.drawn.groups - 1) == group:
                self._know((CACHE, key), version)

    def read(self, who: str, name: Name, floor: float, entry: Entry) -> None:
        """Check a linearizable read against `floor`, taken when it started."""
        self._look_at_store()
        self.counts["reads"] += 1
        if self.world.now < self._lost[1]:
            return
        if not entry.version:
            self._absent(who, name, floor)
            return
        if entry.version < floor:
            raise Violation(f"{who} reads version {entry.version} of {name} after {floor}")
        self._matches(who, name, entry)
        self._know(name, entry.version)

    def _absent(self, who: str, name: Name, floor: float) -> None:
        self.counts["absent"] += 1
        gone, mortal = floor != int(floor) or not floor, name[1] == MORTAL
        lossy = self.world.store is not None and self._lost[0]
        if not (gone or mortal or lossy or name in self.deleting):
            raise Violation(f"{who} finds nothing at {name} after version {floor}")
        # Expiry is not a write: each cache expires the value by its own clock.
        if floor == int(floor) and not mortal:
            self._know(name, floor + 0.5)

    def bounded(self, who: str, name: Name, began: float, entry: Entry) -> None:
        """Check a bounded-staleness read that started at `began`."""
        self._look_at_store()
        self.counts["bounded"] += 1
        if self.world.now < self._lost[1] or not entry.version:
            return
        floor, limit = 0.0, began - BOUNDED_S * SKEW
        for at, version in self.history.get(name, ()):
            if at <= limit:
                floor = version
        if entry.version < floor:
            raise Violation(f"{who} reads version {entry.version} of {name}, older than 250 ms")
        self._matches(who, name, entry)

    def _matches(self, who: str, name: Name, entry: Entry) -> None:
        value = self.values.setdefault((name, entry.version), entry.value)
        if value != entry.value:
            raise Violation(
                f"{who}: version {entry.version} of {name} is {entry.value!r}, {value!r}"
            )

    def left_over(self, engine: Engine) -> str:
        for plugin in self._plugins():
            busy = [home.busy for home in plugin.homes.values() if home.busy]
            if busy or plugin.cacher.flights:
                return f"the cache is busy: {busy} {list(plugin.cacher.flights)}"
        return ""

    def _plugins(self) -> list[MesiPlugin]:
        engines = [node.engine for node in self.world.nodes.values() if node.engine is not None]
        found: list[Any] = [engine._plugins["mesi"] for engine in engines]
        return found

    def judge(self, engine: Engine) -> None:
        for plugin in self._plugins():
            stale = plugin.cacher.counts["stale"]
            if stale:
                raise Violation(
                    f"{stale} hits at {plugin.port.node} were stale, by its own samples"
                )


class CacheUser(Program):
    """Up to three concurrent loops of reads and writes. Some clients have a near cache."""

    plugin = "mesi"
    judged_by = CacheJudge

    def __init__(self, client: SimulatedClient, source: random.Random, judgement: Any) -> None:
        super().__init__(client, source, judgement)
        world = client.world
        self.reads = source.choice((0.5, 0.8, 0.95))
        self.pace_s = source.choice((0.002, 0.01, 0.1))
        self._number = 0
        self.caches = CacheClientPlugin(
            client.core, client.now, list(world.nodes), random.Random(source.getrandbits(62)), 5.0
        )
        client.core.add_plugin(self.caches)
        lines = world.caches.near if source.random() < 0.6 else 0
        self.shelf = self.caches.shelf(CACHE, lines) if lines else None
        if self.shelf is not None:
            world.subscriptions[client.name] = (topic(CACHE),)

    @classmethod
    def draw(cls, world: World, source: random.Random) -> int:
        return 1 if world.caches.there else 0

    def begin(self) -> None:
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
            self._read()
        else:
            self._write()

    # Reads

    def _read(self) -> None:
        key = self.random.choice((*KEYS, MORTAL))
        name, bounded = (CACHE, key), self.random.random() < 0.15
        began, floor = self.client.world.now, self.judge.floor(name)

        def ended(entry: Any) -> None:
            if type(entry) is Entry:
                if bounded:
                    self.judge.bounded(self.client.name, name, began, entry)
                else:
                    self.judge.read(self.client.name, name, floor, entry)
            self._next()

        if self.shelf is None:
            reading = node_read(CACHE, key, bounded)
        else:
            self.judge.counts["near"] += 1
            line = self.shelf.hit_bounded(name) if bounded else self.shelf.hit(name)
            if line is not None:
                self.judge.counts["hits"] += 1
                ended(Entry(line.version, line.value or b"", line.state))
                return
            reading = near_read(name, bounded)
        reading.future = lambda call: ended(call.result)
        self.caches.submit(reading, self.client.now())

    # Writes

    def _write(self) -> None:
        key = self.random.choice((*KEYS, MORTAL))
        name, operation = (CACHE, key), self._draw(key)
        # A touch does not change the version.
        floor = self.judge.floor(name) if type(operation) is not Touch else 0

        def ended(call: Call) -> None:
            if type(call.result) is Cleared:
                self.judge.cleared(group, call.result.version)
            else:
                self._wrote(name, floor, operation, call.result)
            self._next()

        group = 0
        if type(operation) is Clear:
            group = self.random.randint(1, self.client.world.drawn.groups - 1)
            call = Call("mesi", operation, group=group, future=ended)
            self.client.core.submit(call, self.client.now())
        elif self.shelf is not None:
            near = WriteRequest(
                operation=operation, key=partition_key(name), name=name, future=ended
            )
            self.caches.submit(near, self.client.now())
        else:
            call = Call("mesi", operation, key=partition_key(name), future=ended)
            self.client.core.submit(call, self.client.now())

    def _draw(self, key: str) -> Any:
        draw, world = self.random.random(), self.client.world
        self._number += 1
        value = f"{self.client.name}/{self._number}".encode()
        if key == MORTAL:
            ttl_us = round(self.random.random() * 2e6) + 1
            return Touch(CACHE, key, ttl_us) if draw < 0.2 else Set(CACHE, key, value, ttl_us)
        if draw < 0.05:
            for each in KEYS:
                self.judge.deleting[CACHE, each] = True
            return Clear(CACHE)
        if draw < 0.2:
            self.judge.deleting[CACHE, key] = True
            return Delete(CACHE, key) if draw < 0.15 else Take(CACHE, key)
        if draw < 0.3:
            return Cas(CACHE, key, value, int(self.judge.known.get((CACHE, key), 0)))
        if draw < 0.35:
            return Add(CACHE, key, value)
        if draw < 0.4 and world.caches.lines == 1:
            return Increment(CACHE, key)
        return Set(CACHE, key, value)

    def _wrote(self, name: Name, floor: float, operation: Any, result: Any) -> None:
        if type(result) is Written and result.done:
            value = operation.value if type(operation) in (Set, Cas, Add) else None
            self.judge.wrote(name, floor, result.version, value)
        elif type(result) is Incremented:
            self.judge.wrote(name, floor, result.version, b"%d" % result.value)
        elif type(result) is Taken:
            self.judge.counts["writes"] += 1
