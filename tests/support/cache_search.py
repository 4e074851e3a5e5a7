"""Explicit-state search over the cachers and homes (`python tests/support/cache_search.py`).

From a warm start (two of three cachers hold the one line) every order of events within the bounds
is tried: reads at any cacher, writes, each message delivered at any time, never, or twice,
rounds confirmed and proposals applied, time passing, a cacher restarted, a home replaced while the
old one goes on. After each event the invariants are checked (`World.check`, and what reads return).
A state met before is not gone into again.

The law: a scenario's space is covered whole, or the search says that it was not.
"""

from __future__ import annotations

import argparse
import io
import pickle
import sys
import time
from collections import defaultdict, deque
from collections.abc import Callable, Iterator
from functools import partial
from hashlib import blake2b
from pathlib import Path
from types import MethodType
from typing import Any, NamedTuple

import msgspec

sys.path.insert(0, str(Path(__file__).parents[1]))

from coterie.protocols.mesi.cacher import Cacher
from coterie.protocols.mesi.home.external import CHECKPOINT_S
from coterie.protocols.mesi.machine import CacheMachine
from coterie.protocols.mesi.messages import Set
from coterie.protocols.mesi.replies import Replies
from coterie.protocols.mesi.timing import ROUND_S, TAKEOVER_S

from support import cache_harness as cache_world
from support.cache_harness import Reader, Stale, World

TICK_S = 0.52
"""Two of these outlive a cacher's lease, and three its home's."""


class Scenario(NamedTuple):
    """How much of each event may happen. An election loses what was proposed, or keeps
    it: both are tried. `lingering`: a deposed home goes on, and readers believe in it, until they
    are told; else all know at once. `clears` are on their way from the beginning. `near`: those who
    read write, too (their names are numbers). `external`: values are in a store outside;
    `silences`: of it, when a home waits for it. What it was asked then, and by a home that is gone,
    it may do at any time. `replaced`: the first election comes at the beginning."""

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


A, AB = ("a",), ("a", "b")
ONE, TWO = ("1",), ("1", "2")

STORES = Scenario(
    "stores", 2, 0, ticks=1, elections=1, silences=1, clears=1, readers=A, warm=(), external=True,
    replaced=True, tick_s=TAKEOVER_S + 0.01,
)  # fmt: skip
"""What a home that was replaced asked of the store lands late. One tick outlasts the silence."""

SMALL = (
    Scenario("orders", reads=2, writes=1),
    Scenario("copies", reads=1, writes=1, copies=1),
    Scenario("leases", reads=1, writes=1, ticks=3, readers=A, warm=A),
    Scenario("renewals", writes=1, ticks=3, wakes=2, readers=A, warm=A),
    Scenario("homes", reads=1, writes=1, elections=1, ticks=2, readers=A, warm=A),
    Scenario("retries", writes=1, elections=1, retries=1, ticks=2, readers=A, warm=A),
    Scenario("restarts", reads=1, writes=1, restarts=1, readers=AB, warm=AB),
    Scenario("clears", reads=1, writes=1, clears=1, readers=ONE, warm=ONE, near=True),
    Scenario("writers", reads=1, writes=2, readers=ONE, warm=(), near=True),
    STORES,
)
LARGE = (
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
    """A promise was broken: after these events."""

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


def begin(scenario: Scenario) -> World:
    """A serving home, a value, and the first cachers holding it."""
    world = World(scenario.readers, external=scenario.external)
    world.set(b"0", 1)
    world.run()
    for reader in scenario.warm:
        world.read(reader)
        world.run()
    if scenario.external:
        world.tick(CHECKPOINT_S)  # the log learns that the value is saved
        world.run()
    world.left = list(scenario[1:10])  # type: ignore[attr-defined]
    world.reads.clear()
    world.single, world.lingering = True, scenario.lingering  # type: ignore[attr-defined]
    world.near, world.tick_s = scenario.near, scenario.tick_s  # type: ignore[attr-defined]
    for number in range(scenario.clears):
        world.clear(20 + number)
        if scenario.external:
            world.deliver()
            world.commit()  # the store is asked to wipe
    if scenario.replaced:
        happen(world, ("elect", False))
    return world


READS, WRITES, COPIES, TICKS, WAKES, RESTARTS, ELECTIONS, RETRIES, SILENCES = range(9)

Event = tuple[Any, ...]


def events(world: Any) -> Iterator[Event]:
    """All that may happen next. Of equal messages one stands for all."""
    left, seen = world.left, set()
    for place, message in enumerate(world.wire):
        kind = repr(message)
        if kind in seen:
            continue
        seen.add(kind)
        yield ("deliver", place)
        if left[COPIES]:
            yield ("copy", place)
    port = world.ports[world.term]
    if port.reads:
        yield ("confirm",)
    if port.proposals:
        yield ("commit",)
    if port.tasks:
        yield ("store", False)
        if left[SILENCES]:
            yield ("store", True)
    for place in range(len(world.late)):
        yield ("land", place)
    if left[READS]:
        for reader in world.readers:
            yield ("read", reader)
    if left[WRITES]:
        for writer in world.readers if world.near else ("",):
            yield ("write", writer)
    if left[TICKS]:
        yield ("tick",)
    if left[WAKES]:
        for name, one in world.readers.items():
            due = one.cacher.deadline()
            if due is not None and due <= world.now:
                yield ("wake", name)
    if left[RESTARTS]:
        yield ("restart", "a")
    if left[ELECTIONS]:
        yield ("elect", False)
        if port.proposals:
            yield ("elect", True)
    if left[RETRIES]:
        for client, sequence in world.pending:
            if (client, sequence) not in world.results:
                yield ("retry", sequence, client)
    for term in world.homes:
        if term != world.term:
            yield ("depose", term)
    for name, term in world.believes.items():
        if term != world.term:
            yield ("learn", name)


def happen(world: Any, event: Event) -> None:
    left, kind = world.left, event[0]
    if kind == "deliver":
        world.deliver(event[1])
    elif kind == "copy":
        left[COPIES] -= 1
        world.deliver(event[1], keep=True)
    elif kind == "confirm":
        world.confirm()
    elif kind == "commit":
        world.commit()
    elif kind == "store":
        left[SILENCES] -= event[1]
        world.carry_out(unsure=event[1])
    elif kind == "land":
        world.land(event[1])
    elif kind == "read":
        left[READS] -= 1
        world.read(event[1])
    elif kind == "write":
        left[WRITES] -= 1
        value, sequence = b"%d" % left[WRITES], 10 + left[WRITES]
        if event[1]:
            world.write_near(event[1], Set(cache_world.CACHE, "k", value), sequence)
        else:
            world.set(value, sequence)
    elif kind == "tick":
        left[TICKS] -= 1
        world.tick(world.tick_s, wake=False)
        world.readers.values()  # looked at: to them it is another state, though they do nothing
    elif kind == "wake":
        left[WAKES] -= 1
        world.wake(event[1])
    elif kind == "restart":
        left[RESTARTS] -= 1
        world.restart(event[1])
    elif kind == "elect":
        left[ELECTIONS] -= 1
        world.elect(keep=event[1])
        if not world.lingering:
            world.depose(world.term - 1)
            for name in list(world.readers):
                world.learn(name)
    elif kind == "retry":
        left[RETRIES] -= 1
        world.retry(*event[1:])
    elif kind == "depose":
        world.depose(event[1])
    else:
        world.learn(event[1])
    world.check()


def vars_of(machine: CacheMachine) -> dict[str, Any]:
    """What of the replicated values changes here."""
    return {
        name: getattr(machine, name) for name in ("tables", "bytes", "unsaved", "unsaved_bytes")
    }


class Frozen(NamedTuple):
    """A state: pickled parts with what tells them from others, and what is small. Parts that did
    not change are the same objects."""

    homes: dict[int, tuple[bytes, bytes]]
    readers: dict[str, tuple[bytes, bytes]]
    log: tuple[bytes, bytes]
    rest: bytes


class Lazy(dict[Any, Any]):
    """Made of pickled parts when they are looked at."""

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
        return self[key] if key in self else default  # noqa: SIM401  (`[]` is ours)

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
    return cache_world.WORLD.log.machine


def _replies() -> Replies:
    return cache_world.WORLD.replies


SHARED = {CacheMachine: lambda _: (_machine, ()), Replies: lambda _: (_replies, ())}
"""Objects that all homes share are pickled by reference."""

REST = (
    "now", "term", "known", "known_before", "results", "pending", "left", "believes", "wire",
    "store", "late",
)  # fmt: skip


class Space:
    """Freezes and thaws the one world of a search, part by part."""

    def __init__(self, world: Any) -> None:
        self.world = cache_world.WORLD = world
        self._digests: dict[tuple[bytes, float], bytes] = {}
        world.homes = self._lazy(world.homes, self._thaw_home)
        world.readers = self._lazy(world.readers, self._thaw_reader)
        self._log: Any = None

    def _lazy(self, things: dict[Any, Any], make: Any) -> Lazy:
        lazy = Lazy({}, make)
        for key, thing in things.items():
            lazy[key] = thing
        return lazy

    def freeze(self) -> tuple[Frozen, bytes]:
        """The state, and what tells it from others."""
        world = self.world
        log, rest = world.log, {name: getattr(world, name) for name in REST}
        frozen = Frozen(
            world.homes.frozen(self._freeze_home),
            world.readers.frozen(self._freeze_reader),
            self._part(
                {},
                (log.moment.number, log.answers, log.gone, vars_of(log.machine)),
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
        oldest = self.world.now - ROUND_S  # All rounds older than this are equivalent.
        port.reads = [read._replace(began_at=max(read.began_at, oldest)) for read in port.reads]
        return self._part({}, home)

    def _freeze_reader(self, one: Any) -> tuple[bytes, bytes]:
        return self._part({k: v for k, v in one.cacher.__dict__.items() if k != "counts"}, ())

    def _part(self, state: dict[str, Any], more: Any) -> tuple[bytes, bytes]:
        buffer = io.BytesIO()
        pickler = pickle.Pickler(buffer, -1)
        pickler.dispatch_table = SHARED
        pickler.dump((state, more))
        blob, now = buffer.getvalue(), self.world.now
        digest = self._digests.get((blob, now))
        if digest is None:
            memo: dict[int, int] = {}
            told = repr([_attributes(state, memo, now), _freeze(more, memo, now)]).encode()
            digest = blake2b(told, digest_size=12).digest()
            if len(self._digests) > DIGESTS_MAX:
                self._digests.clear()
            self._digests[blob, now] = digest
        return blob, digest

    def thaw(self, frozen: Frozen) -> None:
        world = self.world
        world.__dict__.update(pickle.loads(frozen.rest))  # noqa: S301  (our own)
        world.homes = Lazy(frozen.homes, self._thaw_home)
        world.readers = Lazy(frozen.readers, self._thaw_reader)
        log = world.log = cache_world.Log()
        _, state = pickle.loads(frozen.log[0])  # noqa: S301
        log.moment.number, log.answers, log.gone, machine = state
        vars(log.machine).update(machine)
        world.ports = Lazy(frozen.homes, lambda term, _: world.homes[term].port)

    def _thaw_home(self, term: int, part: tuple[bytes, bytes]) -> Any:
        return pickle.loads(part[0])[1]  # noqa: S301

    def _thaw_reader(self, name: str, part: tuple[bytes, bytes]) -> Any:
        one = Reader.__new__(Reader)
        one.world = self.world
        one.cacher = Cacher.__new__(Cacher)
        one.cacher.__dict__.update(pickle.loads(part[0])[0], counts=defaultdict(int))  # noqa: S301
        one.shelf = one.cacher.shelf("")
        return one


def search(scenario: Scenario, states_max: int, seconds: float) -> Outcome:
    """Breadth first, so that what is found is short. Raises `Found`."""
    began = time.process_time()
    space = Space(begin(scenario))
    world = space.world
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
        for event in list(events(world)):
            space.thaw(frozen)
            steps += 1
            told = (_told(world, event), path)
            try:
                happen(world, event)
            except (Stale, AssertionError) as broken:
                raise Found(_events(told), str(broken) or repr(broken)) from broken
            reached, key = space.freeze()
            if key not in met:
                met[key] = None
                deepest = max(deepest, len(_events(told)))
                queue.append((reached, told))
    return Outcome(len(met), steps, deepest, True, time.process_time() - began)


def _told(world: Any, event: Event) -> str:
    if event[0] in ("deliver", "copy"):
        to, message = world.wire[event[1]]
        return f"{event[0]} to {to}: {message}"
    return " ".join(map(str, event))


def _events(path: Any) -> list[str]:
    found = []
    while path is not None:
        found.append(path[0])
        path = path[1]
    return found[::-1]


# What tells two states apart

_PLAIN = (int, float, str, bytes, bool, type(None))
_LEFT_OUT = {
    "counts", "hits", "evictions", "_miss_causes", "_clock", "_group_of", "began_at", "arrived_at",
    "tries", "backoff_s", "_timer_id", "latencies", "world", "machine", "_machine", "_replies",
    "_send", "_publish", "_respond", "_home", "_port", "_directory", "_outbox", "_backend",
    "_invalidations", "_lines", "_fetches",
}  # fmt: skip
"""Of these nothing follows: a tick is longer than any pause."""


def _freeze(thing: Any, memo: dict[int, int], now: float) -> Any:
    """As lists of plain values; times by how they stand to now."""
    kind = type(thing)
    if kind is float:
        return round(max(thing - now, -1.1), 3)
    if kind in _PLAIN:
        return thing
    if isinstance(thing, msgspec.Struct):
        return repr(thing)
    if isinstance(thing, dict):
        return [[_freeze(k, memo, now), _freeze(v, memo, now)] for k, v in thing.items()]
    if isinstance(thing, (list, tuple, deque)):
        return [_freeze(one, memo, now) for one in thing]
    if kind is partial:
        return _freeze((thing.func, thing.args), memo, now)
    if kind is MethodType:
        return thing.__qualname__
    known = memo.get(id(thing))
    if known is not None:
        return known
    memo[id(thing)] = len(memo)
    names = getattr(thing, "__slots__", None) or getattr(thing, "__dict__", None)
    if names is None or callable(thing):
        return kind.__name__
    return _attributes({name: getattr(thing, name) for name in names}, memo, now)


def _attributes(named: dict[str, Any], memo: dict[int, int], now: float) -> list[Any]:
    frozen = []
    for name, value in named.items():
        if name not in _LEFT_OUT:
            if name in ("until", "serving_at"):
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
