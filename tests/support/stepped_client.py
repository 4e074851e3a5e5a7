"""A client core on the simulated network, without an event loop, for a test to drive by steps."""

import random
from typing import Any

from coterie.bench.verification.simulation.clock import Clock
from coterie.clients.core.core import Call, Core

GRACE_S = 60.0


class SteppedClient:
    def __init__(self, simulation, name, endpoints):
        source = random.Random(name)
        self.scenario = simulation.scenario
        self.scheduler = simulation.scheduler
        self.network = simulation.network
        self.name = name
        self.crashed = False
        self.clock = Clock(source)
        plugins = ["lock", "coordination"]
        self.core = Core(endpoints, self.scenario.codec, source, plugins=plugins, name=name)
        self._wake_s = float("inf")

    def now(self) -> float:
        return self.clock.at(self.scheduler.now)

    def receive(self, sender: str, frame: bytes) -> None:
        if not self.crashed:
            self.core.receive(sender, frame, self.now())
            self.turn()

    def on_connected(self, endpoint: str) -> None:
        self.core.on_connected(endpoint, self.now())

    def close(self) -> None:
        self.core.close(self.now(), GRACE_S)
        self.turn()

    def turn(self) -> None:
        """Run the timers that are due, then send."""
        if self.crashed:
            return
        core, now = self.core, self.now()
        deadline = core.deadline()
        if deadline is not None and deadline <= now:
            core.on_deadline(now)
        for endpoint, frame in core.flush(now):
            self.network.send(self.scheduler.now, self.name, endpoint, frame)
        core.take_completed()
        if (deadline := core.deadline()) is not None:
            self._wake(max(self.scheduler.now + 1e-6, self.clock.when(deadline)))

    def _wake(self, at: float) -> None:
        if at < self._wake_s:
            self._wake_s = at
            self.scheduler.at(at, self._woken, at)

    def _woken(self, at: float) -> None:
        if at == self._wake_s:
            self._wake_s = float("inf")
            self.turn()

    def submit(self, plugin: str, operation: Any, future: Any, **settings: Any) -> Call:
        call = Call(plugin, operation, future=future, **settings)
        self.core.submit(call, self.now())
        return call

    def after(self, seconds: float, step: Any, *arguments: Any) -> None:
        self.scheduler.at(self.scheduler.now + seconds, step, *arguments)
        self.scheduler.at(self.scheduler.now + seconds, self.turn)
