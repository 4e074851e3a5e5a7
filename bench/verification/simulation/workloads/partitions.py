"""Counter workloads on the partitions: they exercise routing, retries and client-side plugins.

A client must never see a partition's term decrease.
"""

from __future__ import annotations

import random
from typing import TYPE_CHECKING, Any

from .....protocols.errors import definite
from .....protocols.placement.ring import partition_of
from .....protocols.plugin import Failure, GroupId, Hint, Query, Result
from ..checkers.locks import CountJudge
from ..checkers.shadow import Violation
from ..counter import AddHere, GetHere, ValueHere
from .base import Program
from .counter import may_have_happened

if TYPE_CHECKING:
    from ..client import SimulatedClient
    from ..simulator import World

NOT_AFTER_US = (300_000, 2_000_000, 60_000_000)
"""Request lifetimes: how long a request may be applied and is deduplicated."""

READS = 0.4
LAST_WORD = 2


class AtPartitions(Program):
    """A workload that is also a client-side plugin, whose keepalives read the counters."""

    plugin = "tally"

    def __init__(self, client: SimulatedClient, source: random.Random, judgement: Any) -> None:
        super().__init__(client, source, judgement)
        self.judges = client.world.membership.judges
        self._groups = list(self.judges)
        self._wanted: list[GroupId] = []
        self._terms: dict[GroupId, int] = {}
        self._floors: dict[tuple[GroupId, float], int] = {}
        client.core.not_after_us = source.choice(NOT_AFTER_US)
        client.core.add_plugin(self)

    @classmethod
    def draw(cls, world: World, source: random.Random) -> int:
        return source.choice((0, 1, 1)) if world.membership.judges else 0

    # The workload

    def begin(self) -> None:
        """Start the next operation. Sometimes change which partitions get keepalives."""
        client, draw = self.client, self.random.random
        if client.finishing:
            self._wanted = []
            client.ended()
            return
        if draw() < 0.2:
            self._wanted = [group for group in self._groups if draw() < 0.5]
            for group in self._wanted:
                client.core.keepalive_soon(group)
        key = f"key {self.random.randrange(100)}" if draw() < 0.5 else None
        group = self.random.choice(self._groups)
        if key is not None:
            group = partition_of(key, len(self._groups))
        where: dict[str, Any] = {"key": key} if key is not None else {"group": group}
        judge = self.judges[group]
        floor = judge.high
        if draw() < READS:
            client.submit("tally", GetHere(), lambda call: self._got(call, judge, floor), **where)
            return
        amount = self.random.randint(1, 3)
        deadline = client.now() + 2.0 * draw() if draw() < 0.2 else None
        judge.indeterminate += amount
        client.submit(
            "tally",
            AddHere(amount),
            lambda call: self._added(call, judge, amount, floor),
            waits=draw() < 0.5,
            deadline=deadline,
            **where,
        )

    def _got(self, call: Any, judge: CountJudge, floor: int) -> None:
        if type(call.result) is ValueHere:
            judge.read(self.client.name, call.result.total, floor)
        self.client.later(self.begin)

    def _added(self, call: Any, judge: CountJudge, amount: int, floor: int) -> None:
        self._judge(call.result, judge, amount, floor)
        self.client.later(self.begin)

    def _judge(self, result: Any, judge: CountJudge, amount: int, floor: int) -> None:
        if type(result) is ValueHere:
            judge.added(self.client.name, amount, result.total, floor)
        if type(result) is ValueHere or not may_have_happened(result):
            judge.indeterminate -= amount

    # The client-side plugin

    def flush(self, now: float) -> None:
        """Nothing is batched."""

    def groups(self) -> list[GroupId]:
        return self._wanted

    def keepalive(self, group: GroupId, now: float) -> Query | None:
        if group not in self._wanted:
            return None
        self._floors[group, now] = self.judges[group].high
        return GetHere()

    def on_keepalive(
        self, group: GroupId, term: int, sent_at: float, result: Result, now: float
    ) -> None:
        if type(result) is ValueHere:
            floor = self._floors[group, sent_at]
            self.judges[group].read(self.client.name, result.total, floor)
        elif not isinstance(result, Failure) or not definite(result.code):
            raise Violation(f"{self.client.name} was answered {result}")

    def on_notification(self, hint: Hint, now: float) -> None:
        """The counter sends no notifications."""

    def on_leader(self, group: GroupId, term: int, now: float) -> None:
        if term < self._terms.get(group, 0):
            raise Violation(f"{self.client.name}: group {group} went back to term {term}")
        self._terms[group] = term

    def deadline(self) -> float | None:
        return None

    def on_deadline(self, now: float) -> None:
        """No timers are used."""

    def close(self, now: float) -> None:
        """Submit one last increment while the client closes."""
        group = self._groups[0]
        judge = self.judges[group]
        floor = judge.high
        judge.indeterminate += LAST_WORD
        self.client.submit(
            "tally",
            AddHere(LAST_WORD),
            None,
            waits=True,
            group=group,
            done=lambda call: self._judge(call.result, judge, LAST_WORD, floor),
        )
