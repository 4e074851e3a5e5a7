"""Measures a simulated node's volume, as `nodes/server/housekeeping.py` measures a real disk."""

from __future__ import annotations

from dataclasses import dataclass
from functools import partial

from ....nodes.server.housekeeping import PERIOD_S
from ....nodes.storage.room import Budget, Usage
from ....nodes.storage.space import SpaceMonitor
from ....protocols.bodies.store import Bodies
from ....protocols.queue.quotas import Quotas
from .storage import Storage
from .volume import SPEEDUP


@dataclass
class Housekeeping:
    """Keeps the room of `quotas` and `bodies` current until the process ends."""

    budget: Budget
    storage: Storage
    space: SpaceMonitor
    quotas: Quotas
    bodies: Bodies

    def begin(self) -> None:
        self._on_measured(self._measure())

    def _measure(self) -> Usage:
        volume = self.storage.volume
        return self.space.measure(volume.capacity, volume.free)

    def _on_measured(self, usage: Usage) -> None:
        room = self.space.on_measured(self.budget, usage, self.bodies.stored_bytes())
        self.bodies.room = room
        self.quotas.set_room(room)
        storage = self.storage
        asleep_s = storage.scheduler.awake_s - storage.scheduler.now
        again = partial(storage.execute, self._measure, self._on_measured)
        storage.call_later(asleep_s + PERIOD_S / SPEEDUP, again)
