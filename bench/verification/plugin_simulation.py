"""Runs a third-party plugin under the simulator's faults."""

from __future__ import annotations

import random
from collections.abc import Callable, Iterable
from concurrent.futures import ThreadPoolExecutor
from typing import Any

from ...clients.core.core import Call
from ...clients.runtime.threads import running_loop
from ...nodes.engine.engine import Effects
from ...protocols.faults import PLUGIN_FAULT
from ...protocols.plugin import Failure, GroupId, Operation, Plugin, Query
from ...protocols.records import Entry, EntryRecord
from ...protocols.round_trip import RoundTrip
from ...protocols.traits import key_of
from .plugin_replay import Replay, instantiate
from .simulation.scenario import Options
from .simulation.simulator import Failed, Simulation
from .simulation.violation import Violation
from .simulation.workloads.process import Process

Draw = Callable[[random.Random], Operation | Query]


def simulate_plugin(
    plugin: Callable[[], Any], draw: Draw, *, seeds: Iterable[int] = range(5), seconds: float = 10.0
) -> None:
    """Run a plugin on three simulated nodes, with crashes, pauses, and network and disk faults.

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


class _Run:
    def __init__(self, make: Callable[[], Plugin], draw: Draw, seed: int, seconds: float) -> None:
        self.succeeded = 0
        self.failure: Failure | None = None
        self._make, self._plugin, self._draw = make, instantiate(make), draw
        self._messages = RoundTrip(self._plugin.messages)
        self._written: dict[tuple[GroupId, int, int], Entry] = {}
        self._queries: list[Query] = []
        options = Options(seconds=seconds, groups=3)
        self._simulation = Simulation(seed, options, extra_plugins=lambda: [instantiate(make)])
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
            if event == PLUGIN_FAULT:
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
        result = await process.host.driver.request(Call(self._plugin.name, request, key=key))
        if isinstance(result, Failure):
            self.failure = result
        elif not isinstance(result, Exception):
            self.succeeded += 1
