"""Checks that an acknowledged increment counts once and an unacknowledged one at most once."""

from __future__ import annotations

from collections.abc import Mapping

from .....protocols.plugin import CONTROL
from .....protocols.plugin_hosting.replica_plugins import plugins_of
from ..node import SimulatedNode, engines_of
from ..violation import Violation
from .base import Checker


class CounterChecker(Checker):
    def __init__(self, nodes: Mapping[str, SimulatedNode], group: int = CONTROL) -> None:
        self.nodes = nodes
        self.group = group
        self._acknowledged: dict[int, str] = {}
        self.high = 0
        """The highest total any client has seen."""
        self.indeterminate = 0
        """The sum of the increments whose outcome is unknown."""

    def added(self, client: str, amount: int, total: int, floor: int) -> None:
        """Check an `Add` that returned `total`. `floor` is `high` when it was first sent."""
        if total - amount < floor:
            raise Violation(f"{client}: adding {amount} gave {total}, but {floor} was told before")
        for point in range(total - amount + 1, total + 1):
            if self._acknowledged.setdefault(point, client) is not client:
                raise Violation(f"{client}: {total} was told to {self._acknowledged[point]} too")
        self.high = max(self.high, total)

    def read(self, client: str, total: int, floor: int) -> None:
        """Check a `Get` that returned `total`. `floor` is `high` when it was first sent."""
        if total < floor:
            raise Violation(f"{client} reads {total}, but {floor} was told before")
        self.high = max(self.high, total)

    def total(self, total: int) -> None:
        """Check the final value of the counter."""
        least = len(self._acknowledged)
        if not least <= total <= least + self.indeterminate:
            raise Violation(
                f"the counter is {total}: {least} were acknowledged, {self.indeterminate} may"
                " have been added beside"
            )

    def verify(self) -> None:
        plugin = "counter" if self.group == CONTROL else "tally"
        for engine in engines_of(self.nodes):
            if self.group in engine.replicas:
                self.total(plugins_of(engine.replicas[self.group]).machine(plugin).total)
