"""A client process of a run, and what its programs have in common.

A *workload* is a function that starts programs on a process. To simulate another protocol, add its
workload to `WORKLOADS` in `pool.py`, its checker to `Checkers` and, unless it is built in, its
plugin to `Scenario.added_plugins`.
"""

from __future__ import annotations

import asyncio
import contextlib
import random
from collections.abc import Awaitable, Callable, Iterable
from typing import Any, TypeVar

from .....clients.core.core import Call, Core
from .....clients.core.records import Session
from .....clients.errors import (
    NO_RESPONSE_ERRORS,
    CoterieError,
    SettingsDiffer,
    Unsupported,
    result_of,
)
from .....protocols.limits.catalog import MEMORY
from .....protocols.plugin import CONTROL, Message
from .....protocols.versions import CLUSTER_VERSION
from ..checkers.suite import Checkers
from ..cluster import Cluster
from ..host import SimulatedHost
from ..node import engines_of
from ..violation import Violation

T = TypeVar("T")

SESSION_TTL_S, TIMEOUT_S = 10.0, 5.0
"""The defaults of `coterie.Client`."""
FINAL_PACE_S = 0.02
"""Upper bound on the mean think time once the faults have stopped."""
PATIENCE_S = (0.002, 0.02, 0.3)
"""A step that is cancelled has run for up to one of these times."""


class Process:
    def __init__(self, cluster: Cluster, checkers: Checkers, name: str, source: random.Random):
        self.name = name
        self.random = source
        self.scenario = cluster.scenario
        self.scheduler = cluster.scheduler
        self.checkers = checkers
        self._nodes = cluster.nodes
        self.reach = checkers.reached.add
        deployment = self.scenario.deployment
        ttl_s, timeout_s = source.choice((1.0, 1.0, 2.0, 3.0)), source.choice((0.5, 2.0, 5.0))
        if deployment.production:
            ttl_s, timeout_s = SESSION_TTL_S, TIMEOUT_S
        ttl_s = max(ttl_s, deployment.slowdown)
        self.timeout_s = max(timeout_s, 0.5 * deployment.slowdown)
        windows = self.scenario.flow.windows
        least_bytes = min(windows.unreserved_bytes, self.scenario.shares.unreserved_bytes)
        windows = windows._replace(unreserved_bytes=least_bytes)
        self.host = SimulatedHost(cluster, name, source, ttl_s, self.timeout_s, windows)
        self.host.lag_s = source.choice((0.0, 0.0005, 0.003))
        self.host.after_send.append(self._observe)
        self.host.on_error = self.on_error
        self.client = self.host.client
        self.spawn = self.host.spawn
        self.completed = 0
        self.timed_out_s = 0.0
        """When a call last failed for want of a response."""
        self._pace_s = source.choice((0.02, 0.1, 0.3))
        self._finish = asyncio.Event()
        self._session: Session | None = None

    def finish(self) -> None:
        """Let the programs complete what they have started, and start nothing new."""
        self._finish.set()
        self.host.loop.wake()

    # For programs

    @property
    def finishing(self) -> bool:
        return self._finish.is_set()

    @property
    def may_use_new_features(self) -> bool:
        """Whether the upgrade, if there is one, has finished in group 0."""
        replicas = [engine.replicas.get(CONTROL) for engine in engines_of(self._nodes)]
        return any(r and r.versions and r.moment.supports(CLUSTER_VERSION) for r in replicas)

    def chance(self, share: float) -> bool:
        return self.random.random() < share

    async def rest(self, mean_s: float = 0.0) -> None:
        """Think for a random time, by default at this process's own pace."""
        mean_s = FINAL_PACE_S if self.finishing else mean_s or self._pace_s
        await asyncio.sleep(self.random.expovariate(1 / mean_s))

    async def linger(self, seconds: float) -> None:
        """Sleep, but not beyond the end of the faults."""
        with contextlib.suppress(TimeoutError):
            async with asyncio.timeout(seconds):
                await self._finish.wait()

    async def impatiently(self, step: Awaitable[T], cancels: float) -> T | None:
        """With the probability `cancels`, cancel the step at a random moment and return None."""
        if self.finishing or not self.chance(cancels):
            return await step
        scope = asyncio.timeout(self.random.random() * self.random.choice(PATIENCE_S))
        try:
            async with scope:
                return await step
        except TimeoutError as error:
            if isinstance(error, CoterieError) or not scope.expired():
                raise
        self.reach("cancelled_call")
        return None

    async def attempt(self, step: Awaitable[T], cancels: float = 0.0) -> T | None:
        """As `impatiently`, and also return None after a `CoterieError`."""
        result = None
        try:
            result = await self.impatiently(step, cancels)
        except CoterieError as error:
            self.on_error(error)
        self.completed += 1
        return result

    async def attempt_all(
        self,
        step: Callable[[T], Awaitable[object]],
        arguments: Iterable[T],
        cancels: float = 0.0,
        spread_s: float = 0.0,
    ) -> None:
        """Attempt the step for each argument, in tasks that start within `spread_s`."""

        async def one(argument: T) -> None:
            await asyncio.sleep(self.random.random() * spread_s)
            await self.attempt(step(argument), cancels)

        await asyncio.gather(*map(one, arguments))

    def repeat(
        self, step: Callable[[], Awaitable[object]], pace_s: float = 0.0, cancels: float = 0.1
    ) -> None:
        """Start a task that attempts the step again and again."""

        async def loop() -> None:
            await self.rest(pace_s)
            while not self.finishing:
                await self.attempt(step(), cancels)
                await self.rest(pace_s)

        self.spawn(loop())

    async def request(self, plugin: str, message: Message, group: int) -> Any:
        """Send what only an operator's tool would."""
        return result_of(await self.host.driver.request(Call(plugin, message, group=group)))

    def on_error(self, error: CoterieError) -> None:
        if self.crashed:  # the run is over, and its tasks unwind
            raise error
        if isinstance(error, NO_RESPONSE_ERRORS):
            self.timed_out_s = self.scheduler.now
        elif MEMORY.step in str(error):
            self.reach("memory_refusal")
        if isinstance(error, SettingsDiffer | Unsupported):
            raise Violation(f"{self.name} gets {error!r}")
        self.checkers.strict.on_error(self.name, error)

    # For checkers

    @property
    def core(self) -> Core:
        assert self.host.driver.core is not None
        return self.host.driver.core

    @property
    def crashed(self) -> bool:
        return self.host.crashed

    @property
    def disturbed_s(self) -> float:
        return max(self.host.loop.frozen_until_s, self.host.network.disturbed_s.get(self.name, 0.0))

    def session_valid(self, session: Session) -> bool:
        return not self.crashed and not session.lost and self.host.now() < session.lost_at

    def _observe(self, core: Core) -> None:
        if core._partition_calls.backlog.holding:
            self.reach("held_calls")
        session, self._session = self._session, core.session
        if session is not None and session.lost and not core.closing:
            self.reach("session_lost")
            self.checkers.strict.forbid(f"{self.name} loses its session and locks")
            self.checkers.locks.lost(self.name, session.number, session.lost_at - self.host.now())
