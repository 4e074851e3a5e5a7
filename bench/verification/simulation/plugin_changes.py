"""An operator installs, enables, edits, uninstalls and removes a plugin, again and again.

Its counter must start at 0 after each removal, and lose nothing while nodes run without it,
or with faulty code.
"""

from __future__ import annotations

import itertools
from collections.abc import Generator
from typing import Any, TypeAlias

from ....protocols import features
from ....protocols.placement.messages import Changed, SetPlugin
from ....protocols.plugin import CONTROL, Failure, Message, Result
from ....protocols.third_party.faults import HistoryChanged, PluginError
from ....protocols.versions import CLUSTER, Stage, stage_of
from .cluster import Cluster
from .counter import FaultyVisitor, TidiedVisitor, Visit, Visitor, Visits
from .node import engines_of
from .raw_client import RawClient
from .violation import Violation

NAME, GROUP = Visitor.name, 1
RESYNC_PAUSES = 15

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
        self._total = 0

    def start(self) -> None:
        if self._is_running:
            self._next()

    def unfinished(self) -> str:
        return "the plugin has not been removed" if self._is_running else ""

    def _next(self, result: Result | None = None) -> None:
        request, scheduler = self._steps.send(result), self._scheduler
        if isinstance(request, SetPlugin):
            self.operator.request("placement", CONTROL, request, self._next)
        elif request is not None:
            not_after_us = self.operator.log_time_us(GROUP) + 200_000_000
            self.operator.request(NAME, GROUP, request, self._next, not_after_us)
        elif self._is_running:
            after_s = max(scheduler.now, scheduler.awake_s)
            scheduler.at(after_s + self._random.uniform(0.05, 0.5), self._next)

    def _run(self) -> Steps:
        yield from self._await(CLUSTER, Stage(0, features.REMOVABLE_PLUGINS))
        removals = 0
        while self._has_time():
            yield from self._cycle(removals)
            removals += 1
        self._is_running = False
        yield None

    def _has_time(self) -> bool:
        return self._scheduler.now < self._cluster.scenario.options.seconds

    def _cycle(self, removals: int) -> Steps:
        yield from self._install(Visitor)
        while isinstance((yield SetPlugin(NAME, True, removals)), Failure):
            yield from self._install(Visitor)
        yield from self._await(NAME, Stage(removals, 1))
        self._total = 0
        has_checksums = self._has_reached(CLUSTER, Stage(0, features.CHECKSUMS))
        yield from self._count()
        if self._has_time() and has_checksums and self._edits.random() < 0.6:
            yield from self._edit()
        if self._has_time() and has_checksums and self._edits.random() < 0.6:
            yield from self._resync()
        if self._has_time() and self._random.random() < 0.6:
            self._reached.add("plugin_absent")
            yield from self._install(None)
            if self._random.random() < 0.5:
                yield from self._install(Visitor)
                yield from self._count()
        if (result := (yield SetPlugin(NAME, False, removals))) != Changed():
            raise Violation(f"the plugin cannot be removed: {result}")
        self._reached.add("plugin_removed")
        if self._random.random() < 0.5:
            yield from self._install(None)

    def _edit(self) -> Steps:
        self._reached.add("plugin_edited")
        if self._edits.random() < 0.7:
            yield from self._install(FaultyVisitor)
        yield from self._install(self._edits.choice((Visitor, TidiedVisitor)))
        yield from self._count()

    def _resync(self) -> Steps:
        """Stop one replica, as if other code had served an entry that it cannot replay."""
        node = self._edits.choice(list(self._cluster.nodes.values()))
        engine = node.engine
        if engine is None or GROUP not in engine.replicas:
            return
        replica = engine.replicas[GROUP]
        if NAME in replica.disabled or not replica.histories.is_own(NAME):
            return
        replica.stop(fault := PluginError(NAME, "an entry", HistoryChanged()))
        fault.is_in_foreign_entry = True
        raft: Any = engine.log
        raft.groups[GROUP].touch()
        for pauses in itertools.count():
            yield None
            if node.engine is not engine or GROUP not in engine.replicas:
                break
            if not engine.replicas[GROUP].stopped:
                self._reached.add("plugin_resync")
                break
            if pauses > RESYNC_PAUSES:  # The others may be no quorum.
                node.leave()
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
        nodes = self._cluster.nodes.values()
        if visitor is not FaultyVisitor and any(
            n.engine and n.visitor is FaultyVisitor for n in nodes
        ):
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
