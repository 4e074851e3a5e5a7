"""A simulated client process around the production client core.

Its frames are always encoded, it has its own clock, and it can pause or crash at any point.
"""

from __future__ import annotations

import random
from collections import deque
from collections.abc import Callable
from typing import Any

from ....bus.frame import Kind
from ....clients.core.core import Call, Core
from ....clients.errors import Indeterminate, Unavailable
from .clock import Clock
from .network import Network
from .scenario import Scenario
from .scheduler import Scheduler

INBOX_FRAMES = 1_000
GRACE_S = 60.0
SESSION_TTL_S, TIMEOUT_S = 10.0, 5.0
"""The defaults of `coterie.Client`."""
FINAL_PACE_S = 0.02
"""Upper bound on the mean think time once the faults have stopped."""


class SimulatedClient:
    """Runs workload steps as an event loop runs tasks. `running` counts the unfinished loops."""

    def __init__(
        self,
        name: str,
        source: random.Random,
        scenario: Scenario,
        scheduler: Scheduler,
        network: Network,
        endpoints: list[str],
        plugins: list[str],
        on_session_lost: Callable[[str, int, float], None],
    ) -> None:
        self.scenario = scenario
        self.scheduler = scheduler
        self.network = network
        self.endpoints = endpoints
        self.on_session_lost = on_session_lost
        self.name = name
        self.random = source
        self.crashed = False
        self.finishing = False
        self.paused_until_s = 0.0
        self.running = 0
        self.completed = 0
        self.timed_out_s = 0.0
        """When a call last failed for want of a response."""
        self.pace_s = source.choice((0.02, 0.1, 0.3))
        self.clock = Clock(source)
        self._inbox: deque[tuple[str, bytes]] = deque(maxlen=INBOX_FRAMES)
        self._completed: list[Call] = []
        """Calls that a flush completed. Their workloads go on in the next turn."""
        self._wake_s = float("inf")
        self.before_flush: Callable[[], None] | None = None
        """Runs between a turn's input and its output, as the application's tasks may."""
        self.on_completed: Callable[[str, Call], None] = lambda *_: None
        self.lag_s = 0.0
        """How long a frame waits for the next turn. Frames that arrive meanwhile share it."""
        core_source = random.Random(source.getrandbits(62))
        session_ttl_s = source.choice((1.0, 1.0, 2.0, 3.0))
        self.timeout_s = source.choice((0.5, 2.0, 5.0))
        deployment = scenario.deployment
        if deployment.production:
            session_ttl_s, self.timeout_s = SESSION_TTL_S, TIMEOUT_S
        self.timeout_s = max(self.timeout_s, 0.5 * deployment.slowdown)
        self.core = Core(
            list(endpoints),
            self.scenario.codec,
            core_source,
            plugins=plugins,
            name=name,
            session_ttl=max(session_ttl_s, deployment.slowdown),
            timeout=self.timeout_s,
            window_sizes=scenario.flow.windows,
        )

    def now(self) -> float:
        """The time on the client's own clock."""
        return self.clock.at(self.scheduler.now)

    def ended(self) -> None:
        """A workload loop has finished."""
        self.running -= 1

    def receive(self, sender: str, frame: Any) -> None:
        if self.crashed:
            return
        self._inbox.append((sender, frame))
        if self.lag_s:
            self._wake(max(self.scheduler.now + self.lag_s, self.paused_until_s))
        else:
            self.turn()

    def on_connected(self, endpoint: str) -> None:
        self.core.on_connected(endpoint, self.now())

    def pause(self, until: float) -> None:
        self.paused_until_s = until
        self._wake(until)

    def close(self) -> None:
        """Close the session gracefully."""
        self.core.close(self.now(), GRACE_S)
        self.turn()

    def session_valid(self, session: Any) -> bool:
        """Whether the session is still valid by this client's clock."""
        return not self.crashed and not session.lost and self.now() < session.lost_at

    def turn(self) -> None:
        """Process received frames and timers, then send."""
        if self.crashed or self.scheduler.now < self.paused_until_s:
            return
        core, now = self.core, self.now()
        while self._inbox:
            sender, frame = self._inbox.popleft()
            if frame[3] == Kind.PUBLISH:
                codec, cluster = self.scenario.codec, core.nodes.cluster
                core.subscriptions.receive(codec, cluster, b"", frame, now)
            else:
                core.receive(sender, frame, now)
        deadline = core.deadline()
        if deadline is not None and deadline <= now:
            core.on_deadline(now)
        if self.before_flush is not None:
            self.before_flush()
        completed, self._completed = self._completed + core.take_completed(), []
        while completed:
            for call in completed:
                if call.future is not None:
                    self.completed += 1
                    if isinstance(call.result, Unavailable | Indeterminate):
                        self.timed_out_s = self.scheduler.now
                    self.on_completed(self.name, call)
                    call.future(call)
            completed = core.take_completed()
        lost = core.take_losses()
        for session in (session for session in lost if session.lost):
            self.on_session_lost(self.name, session.number, session.lost_at - now)
        send = self.network.send
        for endpoint, frame in core.flush(now):
            send(self.scheduler.now, self.name, endpoint, frame)
        self._completed = core.take_completed()
        deadline = now if self._completed else core.deadline()
        if deadline is not None:
            self._wake(max(self.scheduler.now + 1e-6, self.clock.when(deadline)))

    def _wake(self, at: float) -> None:
        if at < self._wake_s:
            self._wake_s = at
            self.scheduler.at(at, self._woken, at)

    def _woken(self, at: float) -> None:
        if at == self._wake_s:
            self._wake_s = float("inf")
            self.turn()
        else:
            self.scheduler.events -= 1  # a superseded timer is not an event

    # Used by workloads

    def later(self, step: Any, *arguments: Any) -> None:
        """Run the next step after a random think time."""
        pace_s = min(self.pace_s, FINAL_PACE_S) if self.finishing else self.pace_s
        self.after(self.random.expovariate(1 / pace_s), step, *arguments)

    def after(self, seconds: float, step: Any, *arguments: Any) -> None:
        def resume() -> None:
            if self.crashed:
                return
            if self.scheduler.now < self.paused_until_s:
                self.scheduler.at(self.paused_until_s, resume)
                return
            step(*arguments)
            self.turn()

        self.scheduler.at(self.scheduler.now + seconds, resume)

    def submit(self, plugin: str, operation: Any, future: Any, **settings: Any) -> Call:
        call = Call(plugin, operation, future=future, **settings)
        self.core.submit(call, self.now())
        return call
