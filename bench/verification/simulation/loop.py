"""asyncio's own event loop, in simulated time.

Before each iteration, the loop tells its selector how long it may wait. Ours never waits: it stops
the loop, and has the scheduler start it again then. So callbacks run in asyncio's real order.
"""

from __future__ import annotations

import asyncio
import math
import selectors
from collections.abc import Callable
from typing import Any

from ....bus.timers import RealTimeLoop
from .clock import Clock
from .scheduler import Scheduler
from .violation import Violation

TIMER_MIN_S = 1e-6
"""Callbacks take no time, so a timer must, or code that polls the clock would never end."""
ITERATIONS_MAX = 10_000


class SimulatedLoop(RealTimeLoop):
    """`on_iteration` runs before each iteration's callbacks. If it freezes the loop, those are the
    last ones."""

    def __init__(self, scheduler: Scheduler, clock: Clock, on_iteration: Callable[[], None]):
        super().__init__(_Selector(self._on_select))
        self.set_debug(False)
        self.frozen_until_s = 0.0
        self._simulated = scheduler
        self._local = clock
        self._on_iteration = on_iteration
        self._wake_s = math.inf
        self._iterations = 0

    def time(self) -> float:
        return self._local.at(self._simulated.now)

    def call_at(self, when: float, *call: Any, **options: Any) -> asyncio.TimerHandle:  # type: ignore[override]
        return super().call_at(max(when, self.time() + TIMER_MIN_S), *call, **options)

    def call_soon_threadsafe(self, *call: Any, **options: Any) -> asyncio.Handle:  # type: ignore[override]
        return self.call_soon(*call, **options)

    def freeze(self, until_s: float) -> None:
        self.frozen_until_s = until_s
        self.wake(until_s)

    def wake(self, at_s: float = 0.0) -> None:
        """Run at this simulated time, or as soon after it as possible."""
        at_s = max(at_s, self._simulated.now, self.frozen_until_s)
        if at_s < self._wake_s:
            self._wake_s = at_s
            self._simulated.at(at_s, self._on_woken, at_s)

    def _on_woken(self, at_s: float) -> None:
        if at_s != self._wake_s:
            self._simulated.events -= 1  # a superseded timer is not an event
            return
        self._wake_s, self._iterations = math.inf, 0
        if at_s < self.frozen_until_s:
            self.wake()
        else:
            self.run_forever()

    def _on_select(self, timeout_s: float | None) -> None:
        self._iterations += 1
        if self._iterations > ITERATIONS_MAX:
            raise Violation("a client's event loop spins")
        self._on_iteration()
        if timeout_s != 0 or self._simulated.now < self.frozen_until_s:
            self.stop()
        if timeout_s:
            self.wake(self._local.when(self.time() + timeout_s))

    def discard(self) -> None:
        """Unwind the tasks and close. The collector would do that at some point of a later run."""
        self.frozen_until_s, self._iterations = math.inf, 0
        self._on_iteration = lambda: None
        self.set_exception_handler(lambda *_: None)
        while tasks := asyncio.all_tasks(self):
            self.run_forever()  # first, so that new tasks have begun
            for task in tasks:
                task.cancel()
        self.close()


class _Selector(selectors.SelectSelector):
    def __init__(self, on_select: Callable[[float | None], None]) -> None:
        super().__init__()
        self._on_select = on_select

    def select(self, timeout: float | None = None) -> list[Any]:
        self._on_select(timeout)
        return []
