"""Runs a third-party plugin under the simulator's faults."""

from __future__ import annotations

import random
from collections.abc import Callable, Iterable
from concurrent.futures import ThreadPoolExecutor
from typing import Any

from ...clients.core.core import Call
from ...clients.core.waits import WaitingCall
from ...clients.runtime.threads import running_loop
from ...nodes.engine.engine import Effects
from ...protocols.plugin import Failure, GroupId, Operation, Plugin, Query, Result
from ...protocols.plugin_hosting.faults import PLUGIN_FAULT, PLUGIN_STOPPED
from ...protocols.plugin_hosting.round_trip import RoundTrip
from ...protocols.records import Entry, EntryRecord
from ...protocols.traits import READY, UNDO, key_of
from ...protocols.versions import stage_of
from .plugin_replay import Replay, instantiate, ready_of
from .simulation.node import engines_of
from .simulation.scenario import Options
from .simulation.simulator import Failed, Simulation
from .simulation.upgrade import RollingUpgrade
from .simulation.violation import Violation
from .simulation.workloads.process import Process

Draw = Callable[[random.Random], Operation | Query]


def simulate_plugin(
    plugin: Callable[[], Any], draw: Draw, *, seeds: Iterable[int] = range(5), seconds: float = 10.0
) -> None:
    """Run a plugin on three simulated nodes, with crashes, pauses, and network and disk faults.

    A run begins at the version of the oldest migration, and upgrades through each one. Calls that
    can wait do so, and some are cancelled.

    ```python
    coterie.simulate_plugin(Tallies, lambda random: Count(random.choice("abc")))
    ```

    Args:
        plugin: The plugin's class. It needs no entry point.
        draw: Returns the next operation or query, given a `random.Random`.
        seeds: Each is one run, which repeats exactly.
        seconds: The simulated length of a run.

    Raises:
        AssertionError: The plugin has a bug. The text describes it, and names the seed.
    """
    __tracebackhide__ = True
    succeeded, failure = 0, None
    for seed in seeds:
        run = _Run(plugin, draw, seed, seconds)
        try:
            run.check()
        except (Violation, Failed) as error:
            cause = error.cause if isinstance(error, Failed) else error
            raise AssertionError(
                f"seed {seed}: {cause}. Repeat it with seeds=[{seed}]"
            ) from error.__cause__
        succeeded, failure = succeeded + run.succeeded, run.failure or failure
    if not succeeded:
        raise AssertionError(
            f"no request succeeded, so nothing was tested; last failure: {failure}"
        )


class _Migrating(Simulation):
    """Installs each version of the plugin that has its own machine, by a rolling restart."""

    def __init__(self, seed: int, seconds: float, make: Callable[[], Plugin]) -> None:
        options, plugin = Options(seconds=seconds, groups=3), instantiate(make)
        super().__init__(seed, options, extra_plugins=lambda: [instantiate(make)])
        self.writes = 0
        """Those that succeeded since the last upgrade began."""
        self._name = plugin.name
        self._versions = [*sorted(getattr(plugin, "migrations", {})), plugin.version]
        self._share_s = self._due_s = seconds / (len(self._versions) + 1)
        self.cluster.plugin_versions[self._name] = self._versions.pop(0)
        if self._versions:  # An unfinished upgrade of coterie would hold them back.
            self.cluster.installed_version = self.scenario.deployment.last_version
            self.upgrade = RollingUpgrade(self.cluster, self.checkers.reached)
            self.scheduler.at(self._due_s, self._step)

    def _step(self) -> None:
        now, installed = self.scheduler.now, self.cluster.plugin_versions
        self.scheduler.at(max(now, self.scheduler.awake_s) + 0.2, self._step)
        if self.scheduler.asleep:
            return
        for node in self.nodes.values():
            if node.engine and dict(node.engine.log.supported)[self._name] < installed[self._name]:
                node.leave()
                return
        has_run = (self.writes and now >= self._due_s) or now >= self.faults.end_s
        if self._versions and has_run and self._is_in_force():
            installed[self._name] = self._versions.pop(0)
            self.writes, self._due_s = 0, self._due_s + self._share_s

    def _is_in_force(self) -> bool:
        replicas = [one for engine in engines_of(self.nodes) for one in engine.replicas.values()]
        versions = {stage_of(one.versions, self._name).version for one in replicas}
        return versions == {self.cluster.plugin_versions[self._name]}

    def unsettled(self) -> str:
        is_done = not self._versions and self._is_in_force()
        return super().unsettled() or ("" if is_done else "a migration has not run")


class _Run:
    def __init__(self, make: Callable[[], Plugin], draw: Draw, seed: int, seconds: float) -> None:
        self.succeeded = 0
        self.failure: Failure | None = None
        self._make, self._plugin, self._draw = make, instantiate(make), draw
        self._messages = RoundTrip(self._plugin.name, self._plugin.messages)
        self._written: dict[tuple[GroupId, int, int], Entry] = {}
        self._queries: list[Query] = []
        self._simulation = _Migrating(seed, seconds, make)
        self._simulation.clients.workloads = (self._start,)
        self._simulation.cluster.checker.on_effects = self._on_effects

    def check(self) -> None:
        simulation, failed = self._simulation, None
        try:
            if running_loop() is None:
                simulation.run()
            else:  # as in an async test; the simulated clients' loops cannot run inside another
                with ThreadPoolExecutor(1) as thread:
                    thread.submit(simulation.run).result()
        except Failed as error:
            failed = error
        # The simulator may notice that replicas differ, but only the replay can say why.
        logs = {
            group: [self._written[group, n, slot.term] for n, (slot, _) in enumerate(slots, 1)]
            for group, slots in sorted(simulation.cluster.checker.committed.items())
        }
        Replay(self._make, logs, simulation.scenario.caches.external).check(self._queries)
        if failed is not None:
            raise failed

    def _on_effects(self, effects: Effects) -> None:
        for record in effects.records:
            if isinstance(record, EntryRecord):
                self._written[record.group, record.entry.index, record.entry.term] = record.entry
        for event, reason in effects.warnings:
            if event in (PLUGIN_FAULT, PLUGIN_STOPPED):
                raise Violation(reason)

    def _start(self, process: Process) -> None:
        for _ in range(2):
            process.repeat(lambda: self._call(process), cancels=0.0)

    async def _call(self, process: Process) -> None:
        request: Any = self._messages.copy(self._draw(process.random), (Operation, Query))
        if isinstance(request, Query):
            self._queries.append(request)
        key = None
        if self._plugin.placement == "partitioned":
            key = key_of(request) or "all requests that declare no key meet in one partition"
        # Not `client.call`, which would refuse some bad requests before the plugin sees them.
        call, cancels = Call(self._plugin.name, request, key=key), 0.0
        can_wait = type(request) in READY or (
            isinstance(request, Query) and hasattr(request, "linger_us")
        )
        if can_wait or type(request) in UNDO:
            call, cancels = WaitingCall(name=call.plugin, operation=request, key=key), 0.2
            if can_wait and process.chance(0.5):
                call.waits, call.ready = True, ready_of(self._plugin, request)
                call.deadline = process.host.driver.now() + 0.2 * process.random.random()
        result = await process.impatiently(process.host.driver.request(call), cancels)
        if isinstance(result, Failure):
            self.failure = result
        elif isinstance(result, Result):
            self._simulation.writes += isinstance(request, Operation)
            self.succeeded += 1
