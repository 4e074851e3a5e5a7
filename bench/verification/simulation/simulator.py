"""Assembles and runs one simulation.

A seed and a set of options determine every event, on any machine and under any hash seed. A run has
two phases. First, faults are injected while clients work, and safety is checked after every event.
Then the faults stop and the cluster must converge in bounded time: one leader, equal logs and
states, every request answered, no lock held or awaited.
"""

from __future__ import annotations

import heapq
import random
from collections import deque
from collections.abc import Callable, Sequence
from typing import Any

import msgspec

from ....bus.codec import Codec
from ....nodes.engine.assembly import bus_codec
from ....nodes.engine.engine import Engine
from ....protocols.placement.plugin import PlacementPlugin
from ....protocols.plugin import CONTROL, Plugin
from ....protocols.raft.settings import Settings
from ....protocols.registry import builtin
from .checkers.raft import Invariants
from .checkers.shadow import Violation
from .client import Clients
from .cluster import Repair
from .counter import Counter, Tally
from .faults import disk as disks
from .faults import network as cuts
from .faults import process as crashes
from .faults.injector import Faults, Kinds
from .membership import Membership
from .network import Network, draw_weather
from .node import SimulatedNode
from .store import SimulatedStore
from .trace import line
from .workloads.cache import CacheWorld
from .workloads.queues import QueueWorld

EVENTS_TOLD = 60
"""How many of the last events a failure report shows."""

LIVENESS_S = 30.0
"""The cluster must converge within this time after the faults stop."""

KINDS: Kinds = {**crashes.KINDS, **cuts.KINDS, **disks.KINDS}

POLL_S = 0.1
EVENTS_MAX = 2_000_000


class Options(msgspec.Struct, frozen=True):
    """With `groups` 0 or `faults` "" the seed chooses. Otherwise `faults` is a comma-separated list
    of kinds, which are injected at a high rate."""

    seconds: float = 10.0
    nodes: int = 3
    groups: int = 0
    faults: str = ""

    def arguments(self) -> str:
        """The non-default options as arguments of `coterie simulate`."""
        default = Options()
        return "".join(
            f" --{field} {value}"
            for field in self.__struct_fields__
            if (value := getattr(self, field)) != getattr(default, field)
        )


class Drawn(msgspec.Struct):
    """Parameters chosen by the seed."""

    groups: int
    encode: bool
    sync_s: float
    segment_bytes: int
    forgetful: bool
    detection: str
    """The deadlock detection mode; "" in runs without transactions."""


_CODECS: dict[tuple[type[Plugin], ...], Codec] = {}


def shared_codec(plugins: Sequence[Plugin]) -> Codec:
    """Codecs are stateless, and building one costs about 5 % of a run."""
    kinds = tuple(type(plugin) for plugin in plugins)
    if kinds not in _CODECS:
        _CODECS[kinds] = bus_codec(plugins)
    return _CODECS[kinds]


def draw_detection(source: random.Random) -> str:
    """A third of the runs have transactions, which eventually deadlock."""
    return source.choice(("both", "enqueue", "sweep")) if source.random() < 0.33 else ""


def draw_settings(source: random.Random, groups: int) -> Settings:
    """A third of the runs have limits so small that they are hit constantly."""
    snapshots = draw_snapshots(source)
    if source.random() < 0.67:
        return Settings(partitions=groups - 1, return_s=2.0, bootstrap_s=0.2, **snapshots)
    return Settings(
        partitions=groups - 1,
        return_s=1.0,
        bootstrap_s=0.2,
        election_timeout_min_s=source.choice((0.1, 0.15)),
        election_timeout_max_s=source.choice((0.3, 0.6)),
        tick_s=0.5,
        entry_bytes=source.choice((100, 1_000)),
        append_bytes=source.choice((1, 300, 3_000)),
        window_messages=source.choice((1, 2, 8)),
        window_bytes=source.choice((300, 3_000)),
        uncommitted_bytes=source.choice((500, 5_000)),
        apply_operations=source.choice((1, 8)),
        promotion_entries=4,
        **snapshots,
    )


def draw_snapshots(source: random.Random) -> dict[str, Any]:
    """Most runs compact logs, take snapshots and compare digests very often."""
    if source.random() < 0.2:
        return {}
    return {
        "tail_bytes": source.choice((0, 300, 5_000)),
        "snapshot_bytes": source.choice((300, 2_000)),
        "snapshot_operations": source.choice((5, 50, 250_000)),
        "piece_bytes": source.choice((64, 500, 262_144)),
        "piece_window": source.choice((1, 4)),
        "incoming_snapshots": source.choice((1, 2)),
        "incoming_idle_s": 1.0,
        "fetches": source.choice((1, 8)),
        "digest_operations": source.choice((20, 200)),
    }


class Summary(msgspec.Struct):
    """Statistics of a run that passed."""

    seed: int
    events: int
    simulated_s: float
    elections: int
    entries: int
    operations: int
    frames: int
    faults: dict[str, int]
    network: dict[str, int]
    """Frames affected by each kind of network fault."""
    torn: int
    noticed: int
    """Disk corruptions that nodes detected."""
    settled_s: float
    """Time from the end of the faults to convergence."""
    counts: dict[str, int]
    """Snapshots taken, installed and resumed under another leader; state digests compared."""


class Failed(Exception):
    """A run failed. The text has the last events, the scenario and a replay command."""

    def __init__(self, world: World, cause: str) -> None:
        seed = world.seed
        super().__init__(
            f"{world.story()}\n{world.describe()}\n"
            f"seed {seed} failed at {world.now:.6f} s: {cause}\n"
            f"replay: coterie simulate --seed {seed}{world.options.arguments()}"
        )
        self.seed = seed
        self.cause = cause


class World:
    """One run. `tell`, if given, receives a line for every event (`--trace`)."""

    def __init__(
        self,
        seed: int,
        options: Options | None = None,
        tell: Callable[[str], None] | None = None,
    ) -> None:
        self.seed = seed
        self.options = options or Options()
        self.now = 0.0
        self.events = 0
        self.end_s = self.options.seconds
        """When the faults stop: later for each sleep."""
        self._asleep_until_s = 0.0
        self.torn = 0
        """Crashes that struck while a disk was writing."""
        self.counts = dict.fromkeys(("taken", "installed", "resumed", "compared"), 0)
        self.store: SimulatedStore | None = None
        """The store outside the cluster, in worlds that have one."""
        self.subscriptions: dict[str, tuple[bytes, ...]] = {}
        """By client, the beginnings of the topics it subscribed to."""
        self._tell = tell
        self._heap: list[tuple[float, int, Callable[..., None], tuple[Any, ...]]] = []
        self._order = 0
        self._story: deque[tuple[float, str, str, Any]] = deque(maxlen=EVENTS_TOLD)
        source = random.Random(f"{seed}/world")
        self.drawn = Drawn(
            groups=self.options.groups or source.choice((1, 1, 2, 4)),
            encode=source.random() < 0.125,
            sync_s=source.choice((0.0003, 0.002, 0.01)),
            segment_bytes=source.choice((1_024, 2_048, 8_192, 65_536)),
            forgetful=source.random() < 0.5,
            detection=draw_detection(random.Random(f"{seed}/detection")),
        )
        self.settings = draw_settings(source, self.drawn.groups)
        self.caches = CacheWorld(self)
        self.codec = shared_codec(self.plugins())
        self.invariants = Invariants(check_every=16)
        names = [f"node{number + 1}" for number in range(self.options.nodes)]
        self.network = Network(
            random.Random(f"{seed}/network"),
            draw_weather(source),
            self.at,
            self._deliver,
            self.options.seconds + LIVENESS_S / 2,
            names,
        )
        self.nodes = {name: SimulatedNode(self, name) for name in names}
        self.membership = Membership(self, names)
        self.repair = Repair(self)
        self.faults = Faults(self, KINDS)
        self.queues = QueueWorld(self)
        self.clients = Clients(self)

    def plugins(self) -> list[Plugin]:
        """Fresh plugin instances for one node: the built-in ones and the counters."""
        detection, caches = self.drawn.detection or "both", self.caches
        plugins = builtin(
            detection,
            cache_lines=caches.lines,
            cache_eviction=caches.eviction,
            external=caches.external,
        )
        for plugin in plugins:
            if isinstance(plugin, PlacementPlugin):
                plugin.is_endpoint = bool
        return [*plugins, Counter(), Tally()]

    def run(self) -> Summary:
        """Run both phases. Raises `Failed`."""
        try:
            source = random.Random(f"{self.seed}/start")
            for node in self.nodes.values():
                self.at(source.random() * 0.3, node.start)
            self.clients.start()
            self.membership.start()
            self.at(0.5 + source.random(), self.faults.start)
            if self.store is not None:
                self.store.start()
            while self.now < self.end_s:
                self._run_until(self.end_s)
            self.note("phase", "world", "the faults stop")
            self.faults.heal()
            if self.store is not None:
                self.store.heal()
            self.clients.finish()
            self.membership.finish()
            unsettled = "not begun"
            while unsettled:
                if self.now >= self.end_s + LIVENESS_S:
                    raise Violation(f"not come right within {LIVENESS_S:g} s: {unsettled}")
                self._run_until(self.now + POLL_S)
                unsettled = self._unsettled()
            self._judge()
        except Exception as error:
            cause = (
                str(error) if isinstance(error, Violation) else f"{type(error).__name__}: {error}"
            )
            raise Failed(self, cause) from error
        return Summary(
            self.seed,
            self.events,
            self.now,
            self.invariants.elections,
            sum(len(entries) for entries in self.invariants.committed.values()),
            self.clients.completed + self.membership.completed,
            self.network.sent,
            self.faults.counts,
            self.network.counts,
            self.torn,
            self.repair.noticed,
            self.now - self.end_s,
            self.counts,
        )

    # Time

    def at(self, time: float, action: Callable[..., None], *arguments: Any) -> None:
        """Call `action` at `time`; those of one time in the order they were asked for."""
        self._order += 1
        at = time if time > self.now else self.now
        heapq.heappush(self._heap, (at, self._order, action, arguments))

    def _run_until(self, end: float) -> None:
        heap, pop = self._heap, heapq.heappop
        while heap and heap[0][0] <= end:
            self.now, _, action, arguments = pop(heap)
            self.events += 1
            action(*arguments)
            if self.events > EVENTS_MAX:
                raise Violation(f"{self.events} events: something goes round in circles")
        self.now = end

    def ask_store(self, node: SimulatedNode, asked: tuple[str, int, Any, Any]) -> None:
        """A task of a plugin for the store outside the cluster."""
        assert self.store is not None, "this world has none"
        self.store.ask(node, asked)

    def subscribers(self, publisher: str, topic: bytes) -> list[str]:
        """Who hears what a node publishes: every other node, and the clients that said so."""
        nodes = [name for name in self.nodes if name != publisher]
        heard = [name for name, topics in self.subscriptions.items() if topic.startswith(topics)]
        return [name for name in nodes + heard if self.caches.hears()]

    def _deliver(self, sender: str, to: str, frame: Any) -> None:
        self.note("frame", to, (sender, frame))
        node = self.nodes.get(to)
        if node is not None:
            node.receive(sender, frame)
        elif not self.membership.receive(to, frame):
            self.clients.receive(sender, to, frame)

    # What is told

    def note(self, kind: str, who: str, what: Any) -> None:
        """Remember an event; it is put into words only when somebody asks."""
        note = (self.now, kind, who, what)
        self._story.append(note)
        if self._tell is not None:
            self._tell(line(self.codec, *note))

    def story(self) -> str:
        """The last events."""
        return "\n".join(line(self.codec, *note) for note in self._story)

    def describe(self) -> str:
        """Everything that the options and the seed chose."""
        ordinary = Settings()
        settings = {
            name: getattr(self.settings, name)
            for name in self.settings.__struct_fields__
            if getattr(self.settings, name) != getattr(ordinary, name)
        }
        weights = {kind: weight for kind, weight in self.faults.weights.items() if weight}
        return "\n".join(
            (
                f"options   {self.options}",
                f"drawn     {self.drawn}",
                f"weather   {self.network.fair}",
                f"settings  {settings}",
                f"faults    one in {self.faults.mean_s:g} s of {weights}",
            )
        )

    def fail(self, cause: str) -> None:
        raise Violation(cause)

    # What the faults ask

    def client_names(self) -> list[str]:
        return self.clients.names()

    @property
    def asleep(self) -> bool:
        """All machines are suspended."""
        return self.now < self._asleep_until_s

    @property
    def awake_s(self) -> float:
        """When they are not: now, or later."""
        return max(self.now, self._asleep_until_s)

    def sleep(self, seconds: float) -> None:
        """Suspend all machines; time goes on."""
        self._asleep_until_s = self.now + seconds
        self.end_s += seconds
        self.network.end_s += seconds
        for node in self.nodes.values():
            node.pause(max(self.awake_s, node.paused_until_s))
        self.clients.sleep(self.awake_s)

    # The second phase

    def _unsettled(self) -> str:
        """Describe what has not converged, or return ""."""
        nodes = [self.nodes[name] for name in self.membership.wanted]
        engines = [node.engine for node in nodes if node.engine is not None]
        if len(engines) < len(nodes):
            return "a node is down"
        beliefs = [engine.log.leader(CONTROL) for engine in engines]
        if beliefs[0][0] is None or any(belief != beliefs[0] for belief in beliefs):
            return f"group 0 has no leader on whom all agree: {beliefs}"
        applied = [engine.replicas[CONTROL].applied for engine in engines]
        if min(applied) != max(applied):
            return f"group 0: applied {applied}"
        return self.membership.unsettled() or self.clients.unfinished(engines[0])

    def tally(self, engine: Engine) -> None:
        """Add up the counters of an engine that is about to stop."""
        raft: Any = engine.log
        for of in (raft.snapshots, raft.digests):
            for name in self.counts:
                self.counts[name] += getattr(of, name, 0)

    def _judge(self) -> None:
        for node in self.nodes.values():
            assert node.engine is not None
            self.tally(node.engine)
            node.engine.check()
            for group in node.engine.replicas:
                self.invariants.compare_state(node, group)
            self.clients.judge(node.engine)
        self.membership.judge_totals()
        self.queues.judge()


def simulate(
    seed: int, options: Options | None = None, tell: Callable[[str], None] | None = None
) -> Summary:
    """Run one simulation. Raises `Failed`."""
    return World(seed, options, tell).run()
