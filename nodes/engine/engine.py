"""The engine: plugins, groups and deadlines of one node, in turns.

The law: no I/O, no clock. Whoever drives the engine (`process.py` with sockets and a disk,
`simulator.py` with an event heap) calls `begin(now)`, hands in what came, and takes the effects
with `end()`. Within a turn time stands still, and nothing leaves before its end: then one write to
the log, and per peer and plugin one list of messages.

What the driver owes: `effects.cluster`, if set, is on disk before any other effect is carried out;
`durable(n)` is called only when the records of write n and of all writes before it are on disk; a
write that fails ends the node. Sends and the write may go in parallel: answers that count on a
write are held back by raft itself until it is durable.
"""

from __future__ import annotations

import random
from collections import OrderedDict
from collections.abc import Callable, Iterator, Mapping, Sequence
from typing import Any

import msgspec

from ...protocols.errors import Code
from ...protocols.log_plugin import LogPlugin
from ...protocols.placement.machine import PlacementTable
from ...protocols.plugin import (
    CONTROL,
    ClientId,
    Command,
    Failure,
    GroupId,
    Hint,
    Message,
    Moment,
    NodeId,
    Plugin,
    Query,
    Request,
    Result,
    StateMachine,
    WriteNumber,
)
from ...protocols.records import Identity, Member, Record, Snapshot
from ...protocols.replica import Replica
from .scheduler import FOREVER, Scheduler

ROUTES_MAX = 100_000
"""Clients whose way back is remembered, for hints; the least recently heard is forgotten."""


class Effects(msgspec.Struct):
    """What a turn wants done."""

    records: list[Record] = []
    write_number: WriteNumber = 0
    messages: dict[tuple[NodeId, str], list[Message]] = {}
    answers: list[tuple[Request, Sequence[Result]]] = []
    hints: dict[tuple[Any, str], list[Hint]] = {}
    """By the client's route, and the plugin that tells it."""
    published: list[tuple[str, bytes, Message]] = []
    led: list[tuple[GroupId, NodeId | None, int]] = []
    """(group, leader, term) of what changed, to be told."""
    introduced: list[Member] = []
    """Nodes that said where they are; before anything is sent."""
    notes: list[str] = []
    cluster: int | None = None
    stop: Failure | None = None
    disk_tasks: list[tuple[str, tuple[Any, ...]]] = []
    """Calls of `LogPort` that the disk answers later: name and arguments."""
    store_tasks: list[tuple[str, GroupId, Any, Any]] = []
    """(plugin, group, task, token) for the store outside the cluster; see `Engine.stored`."""


class Engine:
    """One node. `log` is the plugin that owns the log; `plugins` are all the others.

    `introductions` are the messages heeded from a node whose incarnation is not the recorded one.
    """

    def __init__(
        self,
        identity: Identity,
        plugins: Sequence[Plugin],
        log: LogPlugin,
        replicas: Mapping[GroupId, Replica],
        introductions: tuple[type[Message], ...],
        seed: int,
    ) -> None:
        self.identity = identity
        self.log = log
        self.replicas = replicas
        self.now = 0.0
        self.dropped: dict[str, int] = {}
        self.proposals = self.reads = 0
        """Commands proposed and reads asked for by plugins, for figures."""
        self._introductions = introductions
        self._plugins: dict[str, Plugin] = {plugin.name: plugin for plugin in plugins}
        self._plugins[log.name] = log
        self._others = tuple(plugins)
        self._hint_owner = {
            message: plugin.name
            for plugin in plugins
            for message in plugin.messages
            if issubclass(message, Hint)
        }
        self._routes: OrderedDict[ClientId, Any] = OrderedDict()
        self._write_number = 0
        self._effects = _no_effects()
        self._scheduler = Scheduler(self._others)
        self._wanted_at = 0.0
        self._seed = seed
        self.clock: Callable[[], float] = lambda: self.now
        """The time of `begin`, read anew; whoever has a clock sets it."""
        self.describe: Callable[[], dict[str, Any]] = self.status
        """What the node tells of itself; its process adds what only it knows."""
        self.refusing: Failure | None = None
        """While set (full or slow disk), clients' operations get this answer, not their queries."""

    def start(self, now: float) -> Effects:
        """Start the plugins; their first effects."""
        self.begin(now)
        for name, plugin in self._plugins.items():
            # A source of its own per plugin: one drawing more does not disturb the others.
            plugin.start(EnginePort(self, name, random.Random(f"{self._seed}/{name}")))
        return self.end()

    def begin(self, now: float) -> None:
        """A turn begins. `now`: seconds, monotonic, counting suspended time."""
        self.now = max(self.now, now)

    def receive(
        self,
        sender: NodeId,
        incarnation: int,
        to_incarnation: int,
        plugin: str,
        messages: Sequence[Message],
        *,
        foreign: bool = False,
    ) -> None:
        """Messages of one frame from a peer; `foreign`: not under our cluster's id (one of the two
        belongs to none yet)."""
        receiver = self._plugins.get(plugin)
        if receiver is None:
            self._drop("unknown_plugin")
            return
        stranger = (
            foreign
            or to_incarnation not in (0, self.identity.incarnation)
            or self.log.recorded_incarnation(sender) not in (None, 0, incarnation)
        )
        if receiver is not self.log:
            self._scheduler.called(receiver)
        for message in messages:
            if stranger and not isinstance(message, self._introductions):
                self._drop("stranger")
                continue
            receiver.on_message(sender, message)

    def ask(self, request: Request) -> None:
        """A client's frame."""
        if request.client and request.route is not None:
            self._routes[request.client] = request.route
            self._routes.move_to_end(request.client)
            if len(self._routes) > ROUTES_MAX:
                self._routes.popitem(last=False)
        if not request.operations:
            return
        plugin = self._plugins.get(request.plugin)
        if not request.client:
            # As such a leader proposes itself, whatever session a command of it names.
            failure = Failure(Code.MALFORMED, "client 0 is nobody: draw a number of your own")
        elif plugin is None or plugin is self.log:
            failure = Failure(
                Code.UNKNOWN_PLUGIN,
                f"node {self.identity.node} has no plugin {request.plugin!r}; install it on every"
                " node",
            )
        elif request.group not in self.replicas:
            failure = self._not_held(request.group)
        elif self.refusing is not None and not isinstance(request.operations[0], Query):
            failure = self.refusing
        else:
            self._scheduler.called(plugin)
            plugin.on_request(request)
            return
        self._effects.answers.append((request, [failure] * len(request.operations)))

    def _not_held(self, group: GroupId) -> Failure:
        """A group of which there is no copy here, and a node that has one, by group 0's record."""
        table = self.replicas[CONTROL].machines.get("placement")
        row = table.groups.get(group) if isinstance(table, PlacementTable) else None
        holders = [member[0] for member in row.members] if row is not None else []
        others = [node for node in holders if node != self.identity.node]
        if row is not None and row.nodes and row.nodes[0] in others:
            others = [row.nodes[0]]  # which is to lead it, and mostly does
        text = f"no group {group} on this node" + (f"; ask {others[0]}" if others else "")
        return Failure(Code.UNKNOWN_GROUP, text, tuple(others[:1]))

    def durable(self, write_number: WriteNumber) -> None:
        """The records of all writes up to this one are on disk."""
        self.log.on_durable(write_number)

    def stored(self, plugin: str, group: GroupId, token: Any, outcome: Any) -> None:
        """How a task for the store ended; to be told once for each of them, within a turn."""
        asker: Any = self.called(plugin)
        asker.on_stored(group, token, outcome)

    def called(self, name: str) -> Plugin:
        """The plugin of this name, which is about to be called."""
        plugin = self._plugins[name]
        self._scheduler.called(plugin)
        return plugin

    def end(self) -> Effects:
        """The turn ends: deadlines, then flush. The effects are the caller's."""
        awake = self._scheduler.awake(self.now)
        # What became due within this turn comes in the next, which begins at once.
        if self._wanted_at <= self.now:
            for plugin in (*awake, self.log):
                deadline = plugin.deadline()
                if deadline is not None and deadline <= self.now:
                    plugin.on_deadline()
        for plugin in awake:
            plugin.flush()
        self.log.flush()
        own = self.log.deadline()
        self._wanted_at = self._scheduler.deadline()
        if own is not None and own < self._wanted_at:
            self._wanted_at = own
        effects, self._effects = self._effects, _no_effects()
        return effects

    def deadline(self) -> float | None:
        """When a turn is wanted though nothing came; None: not before something comes."""
        return self._wanted_at if self._wanted_at < FOREVER else None

    def check(self) -> None:
        """Assert the invariants of all plugins and machines."""
        for plugin in self._plugins.values():
            plugin.check()
        for replica in self.replicas.values():
            replica.check()

    def status(self) -> dict[str, Any]:
        """What each plugin says of itself, by name."""
        plugins = {name: plugin.status() for name, plugin in self._plugins.items()}
        return {
            "node": self.identity.node,
            "cluster": self.identity.cluster,
            "proposals": self.proposals,
            "reads": self.reads,
            **plugins,
        }

    def _drop(self, cause: str) -> None:
        self.dropped[cause] = self.dropped.get(cause, 0) + 1

    def _tell(self, client: ClientId, hint: Hint) -> None:
        route = self._routes.get(client)
        if route is None:
            self._drop("hint_without_route")
            return
        owner = self._hint_owner[type(hint)]
        self._effects.hints.setdefault((route, owner), []).append(hint)


class EnginePort:
    """The port of one plugin (`LogPort` in full; only raft calls the part beyond `Port`)."""

    def __init__(self, engine: Engine, plugin: str, source: random.Random) -> None:
        self.node = engine.identity.node
        self.random = source
        self._engine = engine
        self._plugin = plugin

    def now(self) -> float:
        return self._engine.now

    def clock(self) -> float:
        return self._engine.clock()

    def send(self, to: NodeId, message: Message) -> None:
        self._engine._effects.messages.setdefault((to, self._plugin), []).append(message)

    def publish(self, topic: bytes, message: Message) -> None:
        self._engine._effects.published.append((self._plugin, topic, message))

    def reply(self, request: Request, results: Sequence[Result]) -> None:
        self._engine._effects.answers.append((request, results))

    def tell(self, client: ClientId, hint: Hint) -> None:
        self._engine._tell(client, hint)

    def propose(self, group: GroupId, command: Command, token: Any) -> None:
        self._engine.proposals += 1
        self._engine.log.propose(self._plugin, group, command, token)

    def read(self, group: GroupId, token: Any) -> None:
        self._engine.reads += 1
        self._engine.log.read(self._plugin, group, token)

    def store(self, group: GroupId, task: Any, token: Any) -> None:
        self._engine._effects.store_tasks.append((self._plugin, group, task, token))

    def machine(self, group: GroupId) -> StateMachine:
        return self._engine.replicas[group].machines[self._plugin]

    def moment(self, group: GroupId) -> Moment:
        return self._engine.replicas[group].moment

    def leader(self, group: GroupId) -> tuple[NodeId | None, int]:
        return self._engine.log.leader(group)

    def groups(self) -> Sequence[GroupId]:
        return sorted(self._engine.replicas)

    def log_time_us(self, group: GroupId) -> int:
        return self._engine.log.log_time_us(group)

    def partitions(self) -> int:
        placement: Any = self._engine.replicas[CONTROL].machines.get("placement")
        return len(placement.groups) if placement is not None else 0

    def members(self) -> Sequence[Member]:
        configuration = self._engine.log.configuration()
        return configuration.members if configuration is not None else ()

    def cluster(self) -> int:
        return self._engine.identity.cluster

    def describe(self) -> dict[str, Any]:
        return self._engine.describe()

    def note(self, text: str) -> None:
        self._engine._effects.notes.append(text)

    def persist(self, records: Sequence[Record]) -> WriteNumber:
        engine = self._engine
        if not engine._effects.records:
            engine._write_number += 1
            engine._effects.write_number = engine._write_number
        engine._effects.records.extend(records)
        return engine._write_number

    def applied(self, plugin: str, group: GroupId, token: Any, results: Sequence[Result]) -> None:
        self._engine.called(plugin).on_applied(group, token, results)

    def changed(self, group: GroupId) -> None:
        self._engine._scheduler.changed(group)

    def readable(self, plugin: str, group: GroupId, token: Any) -> None:
        self._engine.called(plugin).on_read(group, token)

    def failed(self, plugin: str, group: GroupId, token: Any, failure: Failure) -> None:
        self._engine.called(plugin).on_failed(group, token, failure)

    def led(self, group: GroupId, leader: NodeId | None, term: int) -> None:
        self._engine._effects.led.append((group, leader, term))
        for plugin in self._engine._others:
            self._engine.called(plugin.name).on_leader(group, leader, term)

    def joined(self, cluster: int) -> None:
        engine = self._engine
        engine.identity = msgspec.structs.replace(engine.identity, cluster=cluster)
        engine._effects.cluster = cluster

    def introduced(self, member: Member) -> None:
        self._engine._effects.introduced.append(member)

    def save(self, group: GroupId, index: int, term: int, stream: Iterator[bytes]) -> None:
        self._disk("save", group, index, term, stream)

    def digest(self, group: GroupId, index: int, stream: Iterator[bytes]) -> None:
        self._disk("digest", group, index, stream)

    def fetch(self, group: GroupId, first: int, bytes_max: int) -> None:
        self._disk("fetch", group, first, bytes_max)

    def fetch_snapshot(self, group: GroupId, snapshot: Snapshot, offset: int, size: int) -> None:
        self._disk("fetch_snapshot", group, snapshot, offset, size)

    def drop(self, group: GroupId) -> None:
        self._disk("drop", group)

    def _disk(self, task: str, *arguments: Any) -> None:
        self._engine._effects.disk_tasks.append((task, arguments))

    def stop(self, failure: Failure) -> None:
        self._engine._effects.stop = failure


def machines_of(plugins: Sequence[Plugin], group: GroupId) -> dict[str, StateMachine]:
    """Fresh machines of the plugins placed in a group."""
    placement = "control" if group == CONTROL else "partitioned"
    machines = {}
    for plugin in plugins:
        machine = plugin.machine(group) if plugin.placement == placement else None
        if machine is not None:
            machines[plugin.name] = machine
    return machines


def _no_effects() -> Effects:
    return Effects(
        records=[],
        messages={},
        answers=[],
        hints={},
        published=[],
        led=[],
        introduced=[],
        notes=[],
        disk_tasks=[],
        store_tasks=[],
    )
