"""An operator installs, enables, edits, uninstalls and removes a plugin, again and again.

Its counter must start at 0 after each removal, and lose nothing while nodes run without it,
or with faulty code. In some rounds it is unruly instead, and only the rest must go on as usual.
"""

from __future__ import annotations

from collections.abc import Generator
from typing import Any, TypeAlias

from ....protocols.placement.messages import Changed, SetPlugin
from ....protocols.plugin import CONTROL, Failure, Message, Result
from ....protocols.plugin_hosting.faults import Diverged
from ....protocols.plugin_hosting.replica_plugins import plugins_of
from ....protocols.versions import CLUSTER, OLDEST, Stage, stage_of
from .cluster import Cluster
from .counter import FaultyVisitor, TidiedVisitor, Visit, Visitor, Visits, unruly_visitor
from .node import engines_of
from .raw_client import RawClient
from .violation import Violation

NAME, GROUP = Visitor.name, 1

Steps: TypeAlias = Generator[Message | None, Any, None]
"""Yields a request and gets its response, or yields None for a pause."""


class PluginChanges:
    def __init__(self, cluster: Cluster, reached: set[str]) -> None:
        self._cluster = cluster
        self._reached = reached
        self._scheduler = cluster.scheduler
        self._random = cluster.scenario.stream("plugin changes")
        self._edits = cluster.scenario.stream("plugin edits")
        self.operator = RawClient(cluster, "operator3", self._random)
        self._steps = self._run()
        self._is_running = cluster.scenario.changes_plugins
        self._total, self._group = 0, GROUP
        self._waits_for = "the plugin has not been removed"

    def start(self) -> None:
        if self._is_running:
            self._next()

    def unfinished(self) -> str:
        return self._waits_for if self._is_running else ""

    def _next(self, result: Result | None = None) -> None:
        request, scheduler = self._steps.send(result), self._scheduler
        if isinstance(request, SetPlugin):
            self.operator.request("placement", CONTROL, request, self._next)
        elif request is not None:
            not_after_us = self.operator.log_time_us(self._group) + 200_000_000
            self.operator.request(NAME, self._group, request, self._next, not_after_us)
        elif self._is_running:
            after_s = max(scheduler.now, scheduler.awake_s)
            scheduler.at(after_s + self._random.uniform(0.05, 0.5), self._next)

    def _run(self) -> Steps:
        yield from self._await(CLUSTER, Stage(0, OLDEST))
        removals = 0
        while self._has_time():
            is_unruly = self._edits.random() < 0.5
            yield from self._unruly_cycle(removals) if is_unruly else self._cycle(removals)
            removals += 1
        self._is_running = False
        yield None

    def _has_time(self) -> bool:
        return self._scheduler.now < self._cluster.scenario.options.seconds

    def _enable(self, visitor: type[Visitor], removals: int) -> Steps:
        self._group = CONTROL if visitor.placement == "control" else GROUP
        yield from self._install(visitor)
        while isinstance((yield SetPlugin(NAME, True, removals)), Failure):
            yield from self._install(visitor)
        yield from self._await(NAME, Stage(removals, 1))

    def _remove(self, removals: int) -> Steps:
        if (result := (yield SetPlugin(NAME, False, removals))) != Changed():
            raise Violation(f"the plugin cannot be removed: {result}")
        self._reached.add("plugin_removed")

    def _unruly_cycle(self, removals: int) -> Steps:
        self._reached.add("plugin_unruly")
        self._cluster.checker.unruly_lives.append(removals)
        yield from self._enable(
            unruly_visitor(self._cluster.scenario.stream(f"unruly {removals}")), removals
        )
        for _ in range(self._edits.choice((3, 30))):
            yield Visit(1)
        yield from self._compact()
        yield from self._remove(removals)

    def _compact(self) -> Steps:
        """Each running replica must be able to drop its log, and to empty a full journal."""
        usual, self._waits_for = self._waits_for, "a plugin holds back a log or fills its journal"
        for node in list(self._cluster.nodes.values()):
            engine = node.engine
            raft: Any = engine and engine.log
            applied = (
                raft.groups[self._group].replica.applied
                if raft and self._group in raft.groups
                else 0
            )
            while raft and node.engine is engine and (group := raft.groups.get(self._group)):
                guest = plugins_of(group.replica).guests.get(NAME)
                if guest is None or guest.instance is not None:
                    break
                is_saved = group.snapshot is not None and group.snapshot.index >= applied
                if is_saved and not (guest.data.is_full() and self._can_resync()):
                    self._reached.add("plugin_journal")
                    break
                raft.snapshots.request(group)
                yield None
        self._waits_for = usual

    def _can_resync(self) -> bool:
        """Whether a leader runs the plugin, and can save it."""
        return any(
            guest.can_save()
            for node in self._cluster.nodes.values()
            if node.engine and self._group in node.engine.replicas and node.leads(self._group)
            if (guest := plugins_of(node.engine.replicas[self._group]).guests.get(NAME))
        )

    def _cycle(self, removals: int) -> Steps:
        yield from self._enable(Visitor, removals)
        self._total = 0
        yield from self._count()
        if self._has_time() and self._edits.random() < 0.6:
            yield from self._edit()
        if self._has_time() and self._edits.random() < 0.6:
            yield from self._heal(Diverged(), "plugin_resync")
        if self._has_time() and self._edits.random() < 0.6:
            yield from self._heal(MemoryError(), "plugin_second_try")
        if self._has_time() and self._random.random() < 0.6:
            self._reached.add("plugin_absent")
            yield from self._install(None)
            yield from self._compact()
            if self._random.random() < 0.5:
                yield from self._install(Visitor)
                yield from self._count()
        yield from self._remove(removals)
        if self._random.random() < 0.5:
            yield from self._install(None)

    def _edit(self) -> Steps:
        self._reached.add("plugin_edited")
        if self._edits.random() < 0.7:
            yield from self._install(FaultyVisitor)
            yield from self._compact()
        yield from self._install(self._edits.choice((Visitor, TidiedVisitor)))
        yield from self._count()

    def _heal(self, error: Exception, path: str) -> Steps:
        """Stop one replica's plugin with an error that it must get over by itself."""
        node = self._edits.choice(list(self._cluster.nodes.values()))
        engine = node.engine
        if engine is None or GROUP not in engine.replicas:
            return
        guest = plugins_of(engine.replicas[GROUP]).guests.get(NAME)
        is_in_force = plugins_of(engine.replicas[CONTROL]).is_own(NAME)
        raft: Any = engine.log
        if (
            guest is None
            or not guest.can_save()
            or not is_in_force
            or raft.groups[GROUP].voters < 3
        ):
            return
        is_leader = raft.leader(GROUP)[0] == node.name
        if is_leader and not engine.hosted.code.has_successor(NAME, GROUP):
            return  # With a fault of its followers too, the leader rightly fails the calls.
        if is_leader and not isinstance(error, Diverged):
            return  # Until its successor is elected, it may fail a call.
        guest.stop("a simulated fault", error, engine.replicas[GROUP].applied)
        raft.groups[GROUP].touch()
        yield from self._count()
        while node.engine is engine and GROUP in engine.replicas:
            if plugins_of(engine.replicas[GROUP]).guests.get(NAME) is not guest:
                break
            if guest.instance is not None:
                self._reached.add(path)
                break
            yield None
        yield from self._count()

    def _install(self, visitor: type[Visitor] | None) -> Steps:
        """Restart the nodes one by one. Uninstalling, or a faulty edit, may stop halfway."""
        self._cluster.visitor = visitor
        for node in list(self._cluster.nodes.values()):
            if node.engine and node.visitor is not visitor:
                node.leave()
                yield None
                if visitor in (None, FaultyVisitor) and self._random.random() < 0.3:
                    return
        nodes, harmless = self._cluster.nodes.values(), (None, Visitor, TidiedVisitor)
        if visitor in harmless and any(n.engine and n.visitor not in harmless for n in nodes):
            yield from self._install(visitor)  # It would fail the next call.

    def _await(self, name: str, stage: Stage) -> Steps:
        while not self._has_reached(name, stage):
            yield None

    def _has_reached(self, name: str, stage: Stage) -> bool:
        return any(
            GROUP in engine.replicas and stage_of(engine.replicas[GROUP].versions, name) >= stage
            for engine in engines_of(self._cluster.nodes)
        )

    def _count(self) -> Steps:
        """An amount of 0 leaves a stored failure."""
        for amount in (self._edits.choice((1, 3)), self._random.choice((0, 2))):
            self._total += amount
            result = yield Visit(amount)
            if amount and result != Visits(self._total):
                raise Violation(f"the plugin's counter is {result}, not {self._total}")
