"""Explicit-state model checking of cachers and homes (`python tests/support/cache_search.py`).

Tries every order of events within a scenario's bounds: reads, writes, delayed, lost and duplicated
messages, read rounds, commits, ticks, restarts and elections. Invariants are checked after each
event. The outcome says whether the whole space was covered.
"""

from __future__ import annotations

import argparse
import io
import pickle
import sys
import time
from collections import defaultdict, deque
from collections.abc import Callable, Iterator
from functools import cache, lru_cache, partial
from hashlib import blake2b
from itertools import count
from pathlib import Path
from types import MethodType
from typing import Any, NamedTuple

import msgspec

sys.path.insert(0, str(Path(__file__).parents[1]))

from coterie.protocols.mesi.cacher import Cacher
from coterie.protocols.mesi.cacher.dirty import OwnedLine
from coterie.protocols.mesi.cacher.eviction import Line
from coterie.protocols.mesi.cacher.fetches import WINDOW_BYTES
from coterie.protocols.mesi.cacher.probing import HomeProbes
from coterie.protocols.mesi.cacher.response_times import ResponseTimes
from coterie.protocols.mesi.home.external import CHECKPOINT_S
from coterie.protocols.mesi.messages import DeleteMany, Set, SetMany
from coterie.protocols.mesi.replies import Replies
from coterie.protocols.mesi.state.machine import CacheMachine
from coterie.protocols.mesi.timing import HOME_LEASE_S, RENOUNCED_TAKEOVER_S, ROUND_S, TAKEOVER_S
from coterie.protocols.plugin import FOREVER
from coterie.protocols.records import CLUSTER_VERSION

from support import cache_harness
from support.cache_harness import OWN, CacheHarness, Reader, Stale

TICK_S = 0.52
"""Two of these outlive a cacher's lease, and three its home's."""


class Scenario(NamedTuple):
    """A budget for each kind of event. Elections are tried with and without pending proposals.

    - `silences`: store timeouts. Such a task, like a deposed home's, may take effect at any time.
    - `clears`: in flight from the start.
    - `lingering`: a deposed home and its readers learn of the election later.
    - `near`: readers also write; their names are client ids.
    - `replaced`: the first election happens at the start.
    - `direct`: the current home also serves any number of `Get`s.
    - `modifies`: the first reader starts with a dirty line, and sets it this often in all.
    - `refusals`: the log refuses the pending proposals.
    - `volatile`: the value may be evicted at any time, and finished writes are retried too.
    - `lapsed`: the warm readers' leases have expired at the start.
    - `by_node`: readers renew with `RenewLeases`, and not as older releases do.
    - `handovers`: planned transfers. The first has begun at the start; all but the last may fail.
    - `keys`: those that are read. Only `bulk` writes any but "k".
    - `version`: the cluster's.
    - `owned`: without it, the first of the `modifies` has yet to be sent.
    - `closing`: the list is open at the start, and the entry that closes it is in flight.
    - `asked_twice`: the second home has granted a lease, and a copy of its request to renounce
      the first home's is in flight.
    - `bulk`: bulk writes that are in flight from the start.
    """

    name: str
    reads: int = 0
    writes: int = 1
    copies: int = 0
    ticks: int = 0
    wakes: int = 0
    restarts: int = 0
    elections: int = 0
    retries: int = 0
    silences: int = 0
    clears: int = 0
    lingering: bool = False
    readers: tuple[str, ...] = ("a", "b", "c")
    warm: tuple[str, ...] = ("a", "b")
    near: bool = False
    external: bool = False
    replaced: bool = False
    tick_s: float = TICK_S
    direct: bool = False
    modifies: int = 0
    refusals: int = 0
    volatile: bool = False
    lapsed: bool = False
    by_node: bool = True
    handovers: int = 0
    keys: str = "k"
    version: int = CLUSTER_VERSION
    closing: bool = False
    owned: bool = True
    asked_twice: bool = False
    bulk: tuple[SetMany | DeleteMany, ...] = ()


def set_many(keys: str) -> SetMany:
    return SetMany(cache_harness.CACHE, tuple(keys), (b"bulk",) * len(keys), (0,) * len(keys))


def delete_many(keys: str) -> DeleteMany:
    return DeleteMany(cache_harness.CACHE, tuple(keys))


A, AB = ("a",), ("a", "b")
ONE, TWO = ("1",), ("1", "2")

"""A cluster that has not finished its upgrade has no list of holders."""

STORES = Scenario(
    "stores", 2, 0, ticks=1, elections=1, silences=1, clears=1, readers=A, warm=(), external=True,
    replaced=True, tick_s=TAKEOVER_S + 0.01,
)  # fmt: skip
"""A deposed home's store task arrives late. One tick outlasts the takeover wait."""

DIRTY = partial(Scenario, modifies=1, readers=TWO, warm=())

IDLE = partial(Scenario, readers=A, warm=A, lapsed=True)
MOVE = partial(Scenario, readers=A, warm=A, handovers=1, elections=1)
FAILOVER = partial(
    Scenario, readers=A, warm=A, writes=0, elections=1, ticks=1, tick_s=RENOUNCED_TAKEOVER_S + 0.001
)
"""One tick lets a home serve only if all have renounced."""

BULK = partial(Scenario, readers=A, warm=A, writes=0, keys="kl", bulk=(set_many("mlk"),))
"""The reader holds "k", so that key has a part of its own, and "l" shares that of "m"."""

SMALL = (
    Scenario("orders", reads=2, writes=1),
    Scenario("copies", reads=1, writes=1, copies=1),
    Scenario("leases", reads=1, writes=1, ticks=3, readers=A, warm=A),
    Scenario("renewals", writes=1, ticks=4, tick_s=0.4, wakes=3, readers=A, warm=A),
    Scenario("homes", reads=1, writes=1, elections=1, ticks=1, readers=A, warm=A),
    Scenario("retries", writes=1, elections=1, retries=1, ticks=2, readers=A, warm=A),
    Scenario("restarts", reads=1, writes=1, restarts=1, readers=AB, warm=AB),
    Scenario("clears", reads=1, writes=1, clears=1, readers=ONE, warm=ONE, near=True),
    Scenario("writers", reads=1, writes=2, readers=ONE, warm=(), near=True),
    Scenario("direct", reads=1, writes=1, clears=1, readers=A, warm=A, direct=True),
    STORES,
    DIRTY("recalls", reads=1, writes=0, modifies=2, direct=True),
    DIRTY("dirty-writes", writes=1, copies=1),
    DIRTY("dirty-clears", writes=0, clears=1, modifies=2, direct=True),
    DIRTY("dirty-leases", writes=1, ticks=1, tick_s=1.2, direct=True),
    DIRTY("dirty-homes", writes=1, elections=1, replaced=True, ticks=1, tick_s=1.2),
    DIRTY("dirty-refusals", writes=1, refusals=1, retries=1, direct=True),
    DIRTY("dirty-evictions", writes=0, direct=True, volatile=True, modifies=2),
    Scenario("volatile", reads=1, writes=1, readers=ONE, warm=ONE, near=True, volatile=True),
    Scenario("evictions", reads=1, retries=1, readers=A, warm=A, direct=True, volatile=True),
    Scenario(
        "volatile homes",
        reads=1,
        replaced=True,
        elections=1,
        retries=1,
        ticks=1,
        readers=A,
        warm=(),
        volatile=True,
        tick_s=TAKEOVER_S + 0.01,
    ),
    IDLE("idle", reads=3),
    IDLE("idle delays", reads=2, ticks=1, tick_s=1.2),
    IDLE("idle clears", reads=2, writes=0, clears=1),
    IDLE("idle old clients", reads=2, by_node=False, keys="kl"),
    DIRTY("idle owners", reads=2, writes=0, lapsed=True, keys="kl"),
    MOVE("moves", direct=True),
    MOVE("volatile moves", warm=(), direct=True, volatile=True),
    MOVE("failed moves", reads=1, writes=0, handovers=2, warm=()),
    MOVE("two moves", reads=1, writes=0, elections=2, copies=1, warm=()),
    DIRTY("dirty moves", writes=0, handovers=1, elections=1, direct=True),
    FAILOVER("failovers", reads=1, writes=1),
    FAILOVER("silent holders", reads=1, readers=AB, warm=AB, replaced=True, copies=1),
    FAILOVER("newcomers", reads=2, warm=(), refusals=1),
    FAILOVER("closing lists", reads=1, warm=(), closing=True),
    FAILOVER("open lists", reads=1, copies=1, closing=True),
    FAILOVER("lingering homes", reads=1, replaced=True, lingering=True, direct=True),
    FAILOVER("late grants", reads=1, lapsed=True, lingering=True),
    FAILOVER("two failovers", reads=1, elections=2, ticks=2, replaced=True),
    FAILOVER("late requests", reads=1, elections=2, replaced=True, asked_twice=True),
    FAILOVER("own cachers", reads=1, ticks=2, readers=(OWN,), warm=(OWN,), lingering=True),
    FAILOVER("dirty failovers", modifies=1, reads=1, readers=TWO, warm=(), replaced=True),
    FAILOVER("new owners", modifies=1, readers=ONE, warm=(), owned=False, refusals=1, direct=True),
    BULK("bulk", reads=2, direct=True),
    BULK("bulk orders", writes=1, bulk=(set_many("lk"), delete_many("kml"))),
    BULK("bulk joins", bulk=(set_many("lk"), set_many("lm"), delete_many("kl"))),
    BULK("bulk clears", writes=1, clears=1),
    BULK("bulk queues", clears=1, bulk=(set_many("ml"), set_many("lk"))),
    BULK("bulk retries", retries=1, elections=1, ticks=1, tick_s=TAKEOVER_S + 0.01),
    BULK("bulk evictions", reads=1, retries=1, volatile=True),
    BULK("bulk moves", warm=(), handovers=1, elections=1, direct=True, volatile=True),
    BULK("bulk recalls", modifies=2, readers=TWO, warm=(), direct=True),
)
LARGE = (
    BULK("bulk", reads=2, writes=1, clears=1, ticks=2, bulk=(set_many("lk"), delete_many("kml"))),
    IDLE("idle", reads=3, writes=2, copies=1, ticks=2, wakes=1),
    MOVE(
        "moves", reads=2, writes=2, retries=1, ticks=2, handovers=2, lingering=True, volatile=True
    ),
    Scenario("orders", reads=3, writes=2),
    Scenario("copies", reads=2, writes=2, copies=2),
    Scenario("leases", reads=2, writes=1, ticks=4, wakes=1),
    Scenario("homes", reads=2, writes=2, elections=2, retries=2, ticks=4),
    Scenario("lingering", reads=2, writes=1, elections=1, retries=1, ticks=3, lingering=True),
    Scenario("restarts", reads=2, writes=1, restarts=1, ticks=3, copies=1),
    Scenario("clears", reads=2, writes=2, clears=1, readers=TWO, warm=TWO, near=True),
    Scenario("writers", reads=1, writes=2, readers=TWO, warm=ONE, near=True),
)
"""Hours, and gigabytes."""


class Found(Exception):
    """A violation, and the events that lead to it."""

    def __init__(self, events: list[str], cause: str) -> None:
        super().__init__(f"{cause}\nafter: " + "; ".join(events))
        self.events = events


class Outcome(NamedTuple):
    """`covered`: nothing within the bounds was left out."""

    states: int
    steps: int
    deepest: int
    covered: bool
    seconds: float


def begin(scenario: Scenario) -> CacheHarness:
    """A serving home, a value, and the first cachers holding it."""
    harness = CacheHarness(
        scenario.readers,
        external=scenario.external,
        volatile=scenario.volatile,
        by_node=scenario.by_node,
        handovers=scenario.handovers > 0,
        version=scenario.version,
    )
    harness.set(b"0", 1)
    harness.run()
    for reader in scenario.warm:
        harness.read(reader)
        harness.run()
    if scenario.external:
        harness.tick(CHECKPOINT_S)  # the log learns that the value is saved
        harness.run()
    if scenario.closing:
        harness.log.machine.listed, harness.home.holder_list._is_stale = None, True
        harness.settle(harness.home)
    if scenario.modifies and scenario.owned:
        harness.set_owned("1", b"owned")
        harness.run()
        assert harness.set_owned("1", b"dirty")
    if scenario.direct:  # Until a round is confirmed, the home serves no `Get`.
        harness.home.read_barrier(lambda confirmed: None)
        harness.run()
    if scenario.lapsed:
        harness.tick(HOME_LEASE_S, wake=False)
    if scenario.handovers:
        harness.hand_over()
    more = [
        max(0, scenario.modifies - scenario.owned),
        scenario.refusals,
        max(0, scenario.handovers - 1),
    ]
    harness.left = [*scenario[1:10], *more]  # type: ignore[attr-defined]
    harness.reads.clear()
    harness.single, harness.lingering = True, scenario.lingering  # type: ignore[attr-defined]
    harness.near, harness.tick_s = scenario.near, scenario.tick_s  # type: ignore[attr-defined]
    harness.direct, harness.keys = scenario.direct, scenario.keys  # type: ignore[attr-defined]
    for number in range(scenario.clears):
        harness.clear(20 + number)
        if scenario.external:
            harness.deliver()
            harness.commit()  # the store is asked to wipe
    for number, write in enumerate(scenario.bulk):
        harness.request(write, 30 + number)
    if scenario.replaced:
        happen(harness, ("elect", False))
    if scenario.asked_twice:
        harness.confirm()
        [request] = harness.wire
        harness.run()
        harness.tick(scenario.tick_s, wake=False)
        harness.read("a")
        harness.run()
        harness.wire.append(request)
        harness.readers["a"].cacher._answered.clear()  # A client of 0.7 answers each copy.
    return harness


READS, WRITES, COPIES, TICKS, WAKES, RESTARTS, ELECTIONS, RETRIES, SILENCES = range(9)
MODIFIES, REFUSALS, HANDOVERS = 9, 10, 11

Event = tuple[Any, ...]


def events(harness: Any) -> Iterator[Event]:
    """All that may happen next. Of equal messages one stands for all."""
    left, seen = harness.left, set()
    for place, message in enumerate(harness.wire):
        kind = repr(message)
        if kind in seen:
            continue
        seen.add(kind)
        yield ("deliver", place)
        if left[COPIES]:
            yield ("copy", place)
    port = harness.peek_home(harness.term).port
    if port.reads:
        yield ("confirm",)
    if port.proposals:
        yield ("commit",)
        if left[REFUSALS]:
            yield ("refuse",)
    if left[HANDOVERS] and port.handovers.transferring:
        yield ("fail",)
    elif left[HANDOVERS] and not port.handovers.manager.running(cache_harness.GROUP):
        yield ("hand over",)
    if left[MODIFIES]:
        yield ("modify",)
    if harness.dirty_until and harness.readers["1"].cacher.dirty.modified:
        yield ("flush",)
    if port.tasks:
        yield ("store", False)
        if left[SILENCES]:
            yield ("store", True)
    for place in range(len(harness.late)):
        yield ("land", place)
    if left[READS]:
        for reader in harness.readers:
            for key in harness.keys:
                yield ("read", reader, key)
    if harness.volatile and harness.peek_home(harness.term).backend.volatile.machine.tables:
        yield ("evict",)
    if harness.direct:
        for term in harness.homes:
            yield ("get", term)
    if left[WRITES]:
        for writer in harness.readers if harness.near else ("",):
            yield ("write", writer)
    if left[TICKS]:
        yield ("tick",)
    if left[WAKES]:
        for name, one in harness.readers.items():
            due = one.cacher.deadline()
            if due is not None and due <= harness.now:
                yield ("wake", name)
    if left[RESTARTS]:
        yield ("restart", "a")
    if left[ELECTIONS]:
        yield ("elect", False)
        if port.proposals:
            yield ("elect", True)
    if left[RETRIES]:
        for client, sequence in harness.pending:
            if harness.volatile or (client, sequence) not in harness.results:
                yield ("retry", sequence, client)
    for term in harness.homes:
        if term != harness.term:
            yield ("depose", term)
    for name, term in harness.believes.items():
        if term != harness.term:
            yield ("learn", name)


def happen(harness: Any, event: Event) -> None:
    left, kind = harness.left, event[0]
    if kind == "deliver":
        harness.deliver(event[1])
    elif kind == "copy":
        left[COPIES] -= 1
        harness.deliver(event[1], keep=True)
    elif kind == "confirm":
        harness.confirm()
    elif kind == "commit":
        harness.commit()
    elif kind == "refuse":
        left[REFUSALS] -= 1
        harness.refuse_proposals()
    elif kind == "fail":
        harness.fail_transfer()
    elif kind == "hand over":
        left[HANDOVERS] -= 1
        harness.hand_over()
    elif kind == "modify":
        left[MODIFIES] -= 1
        harness.set_owned("1", b"again")
    elif kind == "flush":
        harness.write_back("1")
    elif kind == "store":
        left[SILENCES] -= event[1]
        harness.execute(unsure=event[1])
    elif kind == "land":
        harness.land(event[1])
    elif kind == "read":
        left[READS] -= 1
        harness.read(*event[1:])
    elif kind == "evict":
        harness.evict()
    elif kind == "get":
        # Thawed: a shared copy would refer to another state's values.
        home = harness.homes[event[1]]
        for key in harness.keys:
            harness.read_at_home(home.term, key)
    elif kind == "write":
        left[WRITES] -= 1
        value, sequence = b"%d" % left[WRITES], 10 + left[WRITES]
        if event[1]:
            harness.write_near(event[1], Set(cache_harness.CACHE, "k", value), sequence)
        else:
            harness.set(value, sequence)
    elif kind == "tick":
        left[TICKS] -= 1
        harness.tick(harness.tick_s, wake=False)
        harness.readers.values()  # Thaw them: their digests depend on the time.
    elif kind == "wake":
        left[WAKES] -= 1
        harness.wake(event[1])
    elif kind == "restart":
        left[RESTARTS] -= 1
        harness.restart(event[1])
    elif kind == "elect":
        left[ELECTIONS] -= 1
        harness.elect(keep=event[1])
        if not harness.lingering:
            harness.depose(harness.term - 1)
            for name in list(harness.readers):
                harness.learn(name)
    elif kind == "retry":
        left[RETRIES] -= 1
        harness.retry(*event[1:])
    elif kind == "depose":
        harness.depose(event[1])
    else:
        harness.learn(event[1])
    harness.check()
    harness.check_progress()


def vars_of(machine: CacheMachine) -> dict[str, Any]:
    """What of the replicated values changes here."""
    return {
        name: getattr(machine, name)
        for name in (
            "tables",
            "names",
            "_row_count",
            "bytes",
            "unsaved",
            "unsaved_bytes",
            "memory",
            "settings",
            "reserved",
            "listed",
        )
    }


class InstantProbes(HomeProbes):
    """The search reorders messages, so a probe may overtake any fetch."""

    def have_overtaken(self, group: int, sent_at: float) -> bool:
        return True


class Frozen(NamedTuple):
    """A state as (pickle, digest) parts. Unchanged parts are shared between states."""

    homes: dict[int, tuple[bytes, bytes]]
    readers: dict[str, tuple[bytes, bytes]]
    log: tuple[bytes, bytes]
    rest: bytes


class Lazy(dict[Any, Any]):
    """Unpickles values on first access."""

    def __init__(self, parts: dict[Any, Any], make: Callable[[Any, Any], Any]) -> None:
        super().__init__(parts)
        self.made: dict[Any, Any] = {}
        self._make = make

    def __getitem__(self, key: Any) -> Any:
        found = self.made.get(key)
        if found is None:
            found = self.made[key] = self._make(key, super().__getitem__(key))
        return found

    def __setitem__(self, key: Any, value: Any) -> None:
        super().__setitem__(key, None)
        self.made[key] = value

    def __delitem__(self, key: Any) -> None:
        super().__delitem__(key)
        self.made.pop(key, None)

    def get(self, key: Any, default: Any = None) -> Any:
        if key not in self:
            return default
        return self[key]

    def pop(self, key: Any) -> Any:  # type: ignore[override]
        found = self[key]
        del self[key]
        return found

    def values(self) -> Any:
        return [self[key] for key in self]

    def items(self) -> Any:
        return [(key, self[key]) for key in self]

    def frozen(self, freeze: Callable[[Any], Any]) -> dict[Any, Any]:
        return {
            key: freeze(self.made[key]) if key in self.made else part
            for key, part in super().items()
        }


DIGESTS_MAX = 1_000_000


def _machine() -> CacheMachine:
    return cache_harness.HARNESS.log.machine


def _replies() -> Replies:
    return cache_harness.HARNESS.replies


def _reduce_machine(machine: CacheMachine) -> Any:
    if not machine._volatile:
        return _machine, ()
    return CacheMachine, (None, True), vars_of(machine) | {"on_evicted": machine.on_evicted}


SHARED = {CacheMachine: _reduce_machine, Replies: lambda _: (_replies, ())}
"""Objects that all homes share are pickled by reference."""

OWNED = [n for n in (*Line.__slots__, *OwnedLine.__slots__) if n not in ("value", "until")]
"""The fields of an `OwnedLine`: those two are read-only properties."""
SHARED[OwnedLine] = lambda line: (
    object.__new__,
    (OwnedLine,),
    (None, {name: getattr(line, name) for name in OWNED}),
)

SHARED[count] = lambda counter: (count, (int(repr(counter)[6:-1]),))  # unpicklable since 3.14

REST = (
    "now", "term", "known", "known_before", "results", "pending", "left", "believes", "wire",
    "store", "late", "dirty_until", "first_terms",
)  # fmt: skip


class Space:
    """Freezes and thaws the one harness of a search, part by part."""

    def __init__(self, harness: Any) -> None:
        self.harness = cache_harness.HARNESS = harness
        self._digests: dict[tuple[bytes, float], bytes] = {}
        harness.homes = self._lazy(harness.homes, self._thaw_home)
        harness.readers = self._lazy(harness.readers, self._thaw_reader)
        harness.peek_home = self._peek_home
        self._read_only_home = lru_cache(4096)(self._thaw_home)

    def _peek_home(self, term: int) -> Any:
        """Share one copy of an untouched home: thawing and freezing it dominate the search."""
        homes = self.harness.homes
        part = dict.get(homes, term)
        return homes.made.get(term) or (part and self._read_only_home(term, part))

    def _lazy(self, things: dict[Any, Any], make: Any) -> Lazy:
        lazy = Lazy({}, make)
        for key, thing in things.items():
            lazy[key] = thing
        return lazy

    def freeze(self) -> tuple[Frozen, bytes]:
        """Return the state and its digest."""
        harness = self.harness
        log, rest = harness.log, {name: getattr(harness, name) for name in REST}
        frozen = Frozen(
            harness.homes.frozen(self._freeze_home),
            harness.readers.frozen(self._freeze_reader),
            self._part(
                {},
                (log.moment.number, log.responses, log.gone, vars_of(log.machine)),
            ),
            pickle.dumps(rest, -1),
        )
        key = blake2b(digest_size=12)
        for name, (_, digest) in (*frozen.homes.items(), *frozen.readers.items()):
            key.update(f"{name}".encode() + digest)
        key.update(frozen.log[1])
        wire = rest.pop("wire")
        key.update(repr(rest).encode())
        key.update(repr(sorted(map(repr, wire))).encode())
        return frozen, key.digest()

    def _freeze_home(self, home: Any) -> tuple[bytes, bytes]:
        tracker, port = home.invalidations, home.port
        tracker._timers = [timer for timer in tracker._timers if timer[2].owing]
        home.counts = home.writes.counts = tracker.counts = defaultdict(int)
        home.writes.latencies.clear()
        oldest = self.harness.now - ROUND_S  # All rounds older than this are equivalent.
        port.reads = [read._replace(began_at=max(read.began_at, oldest)) for read in port.reads]
        return self._part({}, home)

    def _freeze_reader(self, one: Any) -> tuple[bytes, bytes]:
        # Without those times and probes, retries come soonest.
        ignored = ("counts", "response_times", "_probes", "_progress_at")
        one.cacher.fetches._window_bytes, one.cacher.fetches._halved_at = WINDOW_BYTES, -FOREVER
        return self._part({k: v for k, v in one.cacher.__dict__.items() if k not in ignored}, ())

    def _part(self, state: dict[str, Any], more: Any) -> tuple[bytes, bytes]:
        buffer = io.BytesIO()
        pickler = pickle.Pickler(buffer, -1)
        pickler.dispatch_table = SHARED
        pickler.dump((state, more))
        blob, now = buffer.getvalue(), self.harness.now
        digest = self._digests.get((blob, now))
        if digest is None:
            memo: dict[int, int] = {}
            reported = repr([_attributes(state, memo, now), _freeze(more, memo, now)]).encode()
            digest = blake2b(reported, digest_size=12).digest()
            if len(self._digests) > DIGESTS_MAX:
                self._digests.clear()
            self._digests[blob, now] = digest
        return blob, digest

    def thaw(self, frozen: Frozen) -> None:
        harness = self.harness
        harness.__dict__.update(pickle.loads(frozen.rest))  # noqa: S301  (our own)
        harness.homes = Lazy(frozen.homes, self._thaw_home)
        harness.readers = Lazy(frozen.readers, self._thaw_reader)
        log = harness.log = cache_harness.Log(harness.log.moment.cluster_version)
        _, state = pickle.loads(frozen.log[0])  # noqa: S301
        log.moment.number, log.responses, log.gone, machine = state
        vars(log.machine).update(machine)
        harness.ports = Lazy(frozen.homes, lambda term, _: harness.homes[term].port)

    def _thaw_home(self, term: int, part: tuple[bytes, bytes]) -> Any:
        return pickle.loads(part[0])[1]  # noqa: S301

    def _thaw_reader(self, name: str, part: tuple[bytes, bytes]) -> Any:
        one = Reader.__new__(Reader)
        one.harness = self.harness
        one.cacher = Cacher.__new__(Cacher)
        one.cacher.__dict__.update(pickle.loads(part[0])[0], counts=defaultdict(int))  # noqa: S301
        one.cacher.response_times = ResponseTimes()
        one.cacher._progress_at = lambda _: -FOREVER
        one.cacher._probes = InstantProbes(one.cacher._progress_at)
        one.lru = one.cacher.open_lru("")
        return one


def search(scenario: Scenario, states_max: int, seconds: float) -> Outcome:
    """Breadth first, so that what is found is short. Raises `Found`."""
    began = time.process_time()
    space = Space(begin(scenario))
    harness = space.harness
    first, key = space.freeze()
    met = {key: None}
    queue: deque[tuple[Frozen, Any]] = deque([(first, None)])
    steps = deepest = 0
    while queue:
        spent = time.process_time() - began
        if len(met) >= states_max or spent > seconds:
            return Outcome(len(met), steps, deepest, False, spent)
        frozen, path = queue.popleft()
        space.thaw(frozen)
        for event in list(events(harness)):
            space.thaw(frozen)
            steps += 1
            reported = (_describe(harness, event), path)
            try:
                happen(harness, event)
            except (Stale, AssertionError) as broken:
                raise Found(_events(reported), str(broken) or repr(broken)) from broken
            reached, key = space.freeze()
            if key not in met:
                met[key] = None
                deepest = max(deepest, len(_events(reported)))
                queue.append((reached, reported))
    return Outcome(len(met), steps, deepest, True, time.process_time() - began)


def _describe(harness: Any, event: Event) -> str:
    if event[0] in ("deliver", "copy"):
        to, message = harness.wire[event[1]]
        return f"{event[0]} to {to}: {message}"
    return " ".join(map(str, event))


def _events(path: Any) -> list[str]:
    found = []
    while path is not None:
        found.append(path[0])
        path = path[1]
    return found[::-1]


# What tells two states apart

_PLAIN = {int, str, bytes, bool, type(None)}
_LEFT_OUT = {
    "counts", "hits", "evictions", "_miss_causes", "_clock", "_group_of", "began_at", "arrived_at",
    "tries", "backoff_s", "_timer_id", "latencies", "harness", "machine", "_machine", "_replies",
    "_send", "_publish", "_respond", "_home", "_port", "_directory", "_outbox", "_backend",
    "_invalidations", "_lines", "_fetches", "contended", "_moment", "_hits", "_hits_read",
    "_node_of", "_holder_list", "_swept_at",
}  # fmt: skip
"""Statistics, references to parts digested elsewhere, and delays shorter than a tick."""


def _freeze(thing: Any, memo: dict[int, int], now: float) -> Any:
    """Convert to plain lists, with times relative to now."""
    kind = type(thing)
    if kind in _PLAIN:
        return thing
    if kind is float:
        return round(max(thing - now, -1.1), 3)
    if isinstance(thing, (list, tuple, deque)):
        return [one if type(one) in _PLAIN else _freeze(one, memo, now) for one in thing]
    if isinstance(thing, dict):
        return [[_freeze(k, memo, now), _freeze(v, memo, now)] for k, v in thing.items()]
    if isinstance(thing, msgspec.Struct):
        return repr(thing)
    if kind is CacheMachine:
        return [table.rows for table in thing.tables.values()]
    if kind is partial:
        return _freeze((thing.func, thing.args), memo, now)
    if kind is MethodType:
        return thing.__qualname__
    known = memo.get(id(thing))
    if known is not None:
        return known
    memo[id(thing)] = len(memo)
    slots = OWNED if kind is OwnedLine else _slots_of(kind)
    named = {n: getattr(thing, n) for n in slots} if slots else getattr(thing, "__dict__", None)
    return kind.__name__ if named is None or callable(thing) else _attributes(named, memo, now)


@cache
def _slots_of(kind: type) -> list[str]:
    if "__slots__" not in vars(kind):
        return []
    return [name for base in kind.__mro__ for name in vars(base).get("__slots__", ())]


def _attributes(named: dict[str, Any], memo: dict[int, int], now: float) -> list[Any]:
    frozen = []
    for name, value in named.items():
        if name not in _LEFT_OUT:
            kind = type(value)
            if kind in _PLAIN or ((kind is dict or kind is list) and not value):
                frozen.append(value)
            elif name in ("until", "admit_until", "serving_at"):
                frozen.append(round(max(value - now, 0.0), 3))
            elif name in ("_scan_at", "_probe_at", "_sweep_at", "_expire_at"):
                frozen.append(value <= now)
            elif name == "_timers":
                frozen.append(sorted((at <= now, busy.name) for at, _, busy in value))
            else:
                frozen.append(_freeze(value, memo, now))
    return frozen


def main() -> None:
    parser = argparse.ArgumentParser(
        description=__doc__, formatter_class=argparse.RawTextHelpFormatter
    )
    parser.add_argument("--large", action="store_true", help="the larger bounds: hours")
    parser.add_argument("--states", type=int, default=10_000_000)
    parser.add_argument("--seconds", type=float, default=3_600.0)
    parser.add_argument("names", nargs="*")
    options = parser.parse_args()
    for scenario in LARGE if options.large else SMALL:
        if not options.names or scenario.name in options.names:
            found = search(scenario, options.states, options.seconds)
            print(scenario.name, found, flush=True)


if __name__ == "__main__":
    main()
