"""Counter workload in group 0: exercises exactly-once writes and linearizable reads."""

from __future__ import annotations

import random
from typing import TYPE_CHECKING, Any

from .....clients.core.core import Call
from .....clients.errors import CoterieError, Indeterminate
from .....protocols.errors import definite
from .....protocols.plugin import Failure
from ..checkers.locks import CountJudge
from ..counter import Add, Get, Value
from .base import Program

if TYPE_CHECKING:
    from ..client import SimulatedClient
    from ..simulator import World


class Counting(Program):
    plugin = "counter"
    judged_by = CountJudge

    def __init__(self, client: SimulatedClient, source: random.Random, judgement: Any) -> None:
        super().__init__(client, source, judgement)
        self.reads = source.choice((0.2, 0.5, 0.8))

    @classmethod
    def draw(cls, world: World, source: random.Random) -> int:
        return source.choice((0, 1, 1, 2))

    def begin(self) -> None:
        if self.client.finishing:
            self.client.ended()
            return
        floor = self.judge.high
        if self.random.random() < self.reads:
            self.client.submit("counter", Get(), lambda call: self._got(call, floor))
        else:
            amount = self.random.randint(1, 3)
            # Indeterminate until the response arrives, and for good if this client crashes.
            self.judge.indeterminate += amount
            self.client.submit(
                "counter", Add(amount), lambda call: self._added(call, amount, floor)
            )

    def _got(self, call: Call, floor: int) -> None:
        if type(call.result) is Value:
            self.judge.read(self.client.name, call.result.total, floor)
        self.client.later(self.begin)

    def _added(self, call: Call, amount: int, floor: int) -> None:
        result = call.result
        if type(result) is Value:
            self.judge.added(self.client.name, amount, result.total, floor)
        if type(result) is Value or not may_have_happened(result):
            self.judge.indeterminate -= amount
        self.client.later(self.begin)


def may_have_happened(result: object) -> bool:
    """Whether an operation with this result may have been applied."""
    if isinstance(result, Failure):
        return not definite(result.code)
    return not isinstance(result, CoterieError) or isinstance(result, Indeterminate)
