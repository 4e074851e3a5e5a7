"""The cache's external store, with the failure modes of Redis.

Tasks are atomic. A task whose response is lost may have run, or may run seconds later. The server
can be unreachable or full, restart or fail over with or without its data, or be flushed.
"""

from __future__ import annotations

import random
from collections import deque
from collections.abc import Callable, Sequence
from functools import partial
from typing import Any

from ....nodes.engine.engine import Engine
from ....nodes.stores.dispatcher import Submission
from ....nodes.stores.memory import FULL, MemoryStore
from ....protocols.errors import Code
from ....protocols.mesi.store import Save, Wipe
from ....protocols.plugin import Failure
from .scheduler import Scheduler
from .trace import Trace

TIMEOUT_S = 0.5
LATE_S = 4.0
"""A task that timed out runs at most this much later."""

AWAY = Failure(Code.NO_STORE, "the store is away")
UNSURE = Failure(Code.STORE_UNSURE, "the store did not answer")


class SimulatedStore:
    """One server shared by all nodes."""

    def __init__(self, source: random.Random, scheduler: Scheduler, trace: Trace) -> None:
        self._random = source
        self.scheduler = scheduler
        self.trace = trace
        self._lose = source.choice((0.0, 0.01, 0.05))
        self._away_until_s = self._stopped_until_s = 0.0
        self._healed = False
        self.restarts = self.flushes = 0
        self.memory = MemoryStore(
            lambda: self.scheduler.now, lambda: f"{source.getrandbits(32):08x}"
        )

    def start(self) -> None:
        """Inject a fault every few seconds until `heal`."""
        self.scheduler.at(self.scheduler.now + self._random.uniform(0.5, 3.0), self._inject)

    def heal(self) -> None:
        self._healed = True
        self.memory.refusal = None
        self._lose = self._away_until_s = self._stopped_until_s = 0.0

    def submit(self, node: str, group: int, task: Any, reply: Callable[[Any], None]) -> None:
        """Run a task and call `reply` once with its outcome."""
        draw = self._random.random
        now = self.scheduler.now
        arrives = now + 0.0002 + draw() * 0.002
        if now < self._away_until_s:
            self.scheduler.at(arrives, reply, AWAY)
            return
        arrives = max(arrives, self._stopped_until_s)
        no_response = UNSURE if isinstance(task, Save | Wipe) else AWAY
        if self._lose and draw() < self._lose:
            if draw() < 0.7:
                self.scheduler.at(now + draw() * LATE_S, self._run_late, group, task)
            self.scheduler.at(now + TIMEOUT_S, reply, no_response)
        elif arrives > now + TIMEOUT_S:
            self.scheduler.at(arrives, self._run_late, group, task)
            self.scheduler.at(now + TIMEOUT_S, reply, no_response)
        else:
            self.scheduler.at(arrives, self._respond, node, group, task, reply)

    def _run_late(self, group: int, task: Any) -> None:
        """Run a task whose caller has timed out."""
        self.trace.note("store", "late", task)
        self.memory.execute(group, task)

    def _respond(self, node: str, group: int, task: Any, reply: Callable[[Any], None]) -> None:
        outcome = self.memory.execute(group, task)
        self.trace.note("store", node, (group, task, outcome))
        later = self.scheduler.now + 0.0002 + self._random.random() * 0.002
        self.scheduler.at(later, reply, outcome)

    def _inject(self) -> None:
        if self._healed:
            return
        now, draw = self.scheduler.now, self._random
        kind = draw.choice(("stop", "away", "restart", "lose", "flush", "full"))
        self.trace.note("fault", "store", kind)
        self.memory.refusal = FULL if kind == "full" else None
        if kind == "stop":
            self._stopped_until_s = now + draw.random() * 2.0
        elif kind == "away":
            self._away_until_s = now + draw.random() * 2.0
        elif kind == "flush":
            self.flushes += 1
            self.memory.flush()
        elif kind != "full":
            self.restarts += 1
            self._away_until_s = now + draw.random() * 0.3
            self.memory.restart(failover=self.restarts % 2 == 1)
            if kind == "lose":
                self.memory.flush()
        self.scheduler.at(now + draw.uniform(0.5, 3.0), self._inject)


class StoreConnection:
    """One process's store tasks, in place of `StoreDispatcher`. `schedule` requests a turn."""

    def __init__(
        self, store: SimulatedStore | None, node: str, schedule: Callable[[], None]
    ) -> None:
        self._store = store
        self._node = node
        self._schedule = schedule
        self._ended: deque[tuple[str, int, Any, Any]] = deque()

    def execute(self, tasks: Sequence[Submission]) -> None:
        assert self._store is not None, "this run has no external store"
        for plugin, group, task, token in tasks:
            self._store.submit(self._node, group, task, partial(self._end, plugin, group, token))

    def deliver(self, engine: Engine) -> None:
        while self._ended:
            engine.stored(*self._ended.popleft())

    def _end(self, plugin: str, group: int, token: Any, outcome: Any) -> None:
        self._ended.append((plugin, group, token, outcome))
        self._schedule()
