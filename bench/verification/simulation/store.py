"""The cache's external store, with the failure modes of Redis.

Tasks are atomic. A task whose response is lost may have run, or may run seconds later. The server
can be unreachable, restart with or without its data, or be flushed.
"""

from __future__ import annotations

import random
from typing import TYPE_CHECKING, Any

from ....nodes.stores.memory import MemoryStore
from ....protocols.errors import Code
from ....protocols.mesi.store import Save, Wipe
from ....protocols.plugin import Failure

if TYPE_CHECKING:
    from .node import SimulatedNode
    from .simulator import World

TIMEOUT_S = 0.5
LATE_S = 4.0
"""A task that timed out runs at most this much later."""

AWAY = Failure(Code.NO_STORE, "the store is away")
UNSURE = Failure(Code.STORE_UNSURE, "the store did not answer")


class SimulatedStore:
    """One server shared by all nodes."""

    def __init__(self, world: World) -> None:
        source = self._random = random.Random(f"{world.seed}/store")
        self._world = world
        self._lose = source.choice((0.0, 0.01, 0.05))
        self._away_until_s = self._stopped_until_s = 0.0
        self._healed = False
        self.restarts = self.flushes = 0
        self.memory = MemoryStore(lambda: world.now, lambda: f"{source.getrandbits(32):08x}")

    def start(self) -> None:
        """Inject a fault every few seconds until `heal`."""
        self._world.at(self._world.now + self._random.uniform(0.5, 3.0), self._strike)

    def heal(self) -> None:
        self._healed = True
        self._lose = self._away_until_s = self._stopped_until_s = 0.0

    def ask(self, node: SimulatedNode, asked: tuple[str, int, Any, Any]) -> None:
        """Run a task and call `reply` once with its outcome."""
        world, draw = self._world, self._random.random
        now, life = world.now, node.life
        arrives = now + 0.0002 + draw() * 0.002
        if now < self._away_until_s:
            world.at(arrives, node.store_answered, life, asked, AWAY)
            return
        arrives = max(arrives, self._stopped_until_s)
        unanswered = UNSURE if isinstance(asked[2], Save | Wipe) else AWAY
        if self._lose and draw() < self._lose:
            if draw() < 0.7:
                world.at(now + draw() * LATE_S, self._land, asked)
            world.at(now + TIMEOUT_S, node.store_answered, life, asked, unanswered)
        elif arrives > now + TIMEOUT_S:
            world.at(arrives, self._land, asked)
            world.at(now + TIMEOUT_S, node.store_answered, life, asked, unanswered)
        else:
            world.at(arrives, self._answer, node, life, asked)

    def _land(self, asked: tuple[str, int, Any, Any]) -> None:
        """Run a task whose caller has timed out."""
        self._world.note("store", "late", asked[2])
        self.memory.carry_out(asked[1], asked[2])

    def _answer(self, node: SimulatedNode, life: int, asked: tuple[str, int, Any, Any]) -> None:
        outcome = self.memory.carry_out(asked[1], asked[2])
        self._world.note("store", node.name, (asked[1], asked[2], outcome))
        later = self._world.now + 0.0002 + self._random.random() * 0.002
        self._world.at(later, node.store_answered, life, asked, outcome)

    def _strike(self) -> None:
        if self._healed:
            return
        now, draw = self._world.now, self._random
        kind = draw.choice(("stop", "away", "restart", "lose", "flush"))
        self._world.note("fault", "store", kind)
        if kind == "stop":
            self._stopped_until_s = now + draw.random() * 2.0
        elif kind == "away":
            self._away_until_s = now + draw.random() * 2.0
        elif kind == "flush":
            self.flushes += 1
            self.memory.flush()
        else:
            self.restarts += 1
            self._away_until_s = now + draw.random() * 0.3
            self.memory.restart()
            if kind == "lose":
                self.memory.flush()
        self._world.at(now + draw.uniform(0.5, 3.0), self._strike)
