"""Counter workload in group 0: exercises exactly-once writes and linearizable reads."""

from __future__ import annotations

import random

from .....clients.core.core import Call
from ..checkers.suite import Checkers
from ..client import SimulatedClient
from ..counter import Add, Get, Value
from ..scenario import Scenario
from .base import Workload, may_have_happened


class CounterWorkload(Workload):
    plugin = "counter"

    def __init__(self, client: SimulatedClient, source: random.Random, checkers: Checkers) -> None:
        super().__init__(client, source, checkers)
        self.checker = checkers.counter
        self.reads = source.choice((0.2, 0.5, 0.8))

    @classmethod
    def draw(cls, scenario: Scenario, source: random.Random) -> int:
        return source.choice((0, 1, 1, 2))

    def begin(self) -> None:
        if self.client.finishing:
            self.client.ended()
            return
        floor = self.checker.high
        if self.random.random() < self.reads:
            self.client.submit("counter", Get(), lambda call: self._got(call, floor))
        else:
            amount = self.random.randint(1, 3)
            # Indeterminate until the response arrives, and for good if this client crashes.
            self.checker.indeterminate += amount
            self.client.submit(
                "counter", Add(amount), lambda call: self._added(call, amount, floor)
            )

    def _got(self, call: Call, floor: int) -> None:
        if type(call.result) is Value:
            self.checker.read(self.client.name, call.result.total, floor)
        self.client.later(self.begin)

    def _added(self, call: Call, amount: int, floor: int) -> None:
        result = call.result
        if type(result) is Value:
            self.checker.added(self.client.name, amount, result.total, floor)
        if type(result) is Value or not may_have_happened(result):
            self.checker.indeterminate -= amount
        self.client.later(self.begin)
