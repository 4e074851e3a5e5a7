"""Counter workloads on the partitions: they exercise routing, retries and client-side plugins.

A client must never see a partition's term decrease.
"""

from __future__ import annotations

import random
from typing import Any

from .....clients.core.plugin import ClientPlugin
from .....protocols.errors import Code, definite
from .....protocols.placement.ring import partition_of
from .....protocols.plugin import Failure, GroupId, Query, Result
from ..checkers.counter import CounterChecker
from ..checkers.suite import Checkers
from ..client import SimulatedClient
from ..cluster import Cluster
from ..counter import AddHere, GetHere, ValueHere
from ..raw_client import RawClient
from ..scenario import Scenario
from ..violation import Violation
from .base import Workload, may_have_happened

NOT_AFTER_US = (300_000, 2_000_000, 60_000_000)
"""Request lifetimes: how long a request may be applied and is deduplicated."""

LONG_LIFETIME_US = 300_000_000
"""Beyond the log time of any run, yet within the limit that nodes accept."""

SHORT_LIFETIME_US = 1_500_000
"""Short request lifetime, which exercises the expiry of deduplication records."""

READS = 0.4
CLOSING_AMOUNT = 2


class PartitionWorkload(Workload, ClientPlugin):
    """A workload that is also a client-side plugin, whose keepalives read the counters."""

    plugin = "tally"

    def __init__(self, client: SimulatedClient, source: random.Random, checkers: Checkers) -> None:
        super().__init__(client, source, checkers)
        self.counters = checkers.partitions
        self._groups = list(self.counters)
        self._wanted: list[GroupId] = []
        self._terms: dict[GroupId, int] = {}
        self._floors: dict[tuple[GroupId, float], int] = {}
        if not client.scenario.options.strict:
            client.core.not_after_us = source.choice(NOT_AFTER_US)
        client.core.add_plugin(self)

    @classmethod
    def draw(cls, scenario: Scenario, source: random.Random) -> int:
        return source.choice((0, 1, 1)) if scenario.drawn.groups > 1 else 0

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
        checker = self.counters[group]
        floor = checker.high
        if draw() < READS:
            client.submit("tally", GetHere(), lambda call: self._got(call, checker, floor), **where)
            return
        amount = self.random.randint(1, 3)
        # A strict run has the default timeout: a shorter one could end within a routine pause.
        hurried = draw() < 0.2 and not client.scenario.options.strict
        deadline = client.now() + 2.0 * draw() if hurried else None
        checker.indeterminate += amount
        client.submit(
            "tally",
            AddHere(amount),
            lambda call: self._added(call, checker, amount, floor),
            waits=draw() < 0.5,
            deadline=deadline,
            **where,
        )

    def _got(self, call: Any, checker: CounterChecker, floor: int) -> None:
        if type(call.result) is ValueHere:
            checker.read(self.client.name, call.result.total, floor)
        self.client.later(self.begin)

    def _added(self, call: Any, checker: CounterChecker, amount: int, floor: int) -> None:
        self._check(call.result, checker, amount, floor)
        self.client.later(self.begin)

    def _check(self, result: Any, checker: CounterChecker, amount: int, floor: int) -> None:
        if type(result) is ValueHere:
            checker.added(self.client.name, amount, result.total, floor)
        if type(result) is ValueHere or not may_have_happened(result):
            checker.indeterminate -= amount

    # The client-side plugin

    def groups(self) -> list[GroupId]:
        return self._wanted

    def keepalive(self, group: GroupId, now: float) -> Query | None:
        if group not in self._wanted:
            return None
        self._floors[group, now] = self.counters[group].high
        return GetHere()

    def on_keepalive(
        self, group: GroupId, term: int, sent_at: float, result: Result, now: float
    ) -> None:
        if type(result) is ValueHere:
            floor = self._floors[group, sent_at]
            self.counters[group].read(self.client.name, result.total, floor)
        elif not isinstance(result, Failure) or not definite(result.code):
            raise Violation(f"{self.client.name} was answered {result}")

    def on_leader(self, group: GroupId, term: int, now: float) -> None:
        if term < self._terms.get(group, 0):
            raise Violation(f"{self.client.name}: group {group} went back to term {term}")
        self._terms[group] = term

    def close(self, now: float) -> None:
        """Submit one last increment while the client closes."""
        group = self._groups[0]
        checker = self.counters[group]
        floor = checker.high
        checker.indeterminate += CLOSING_AMOUNT
        self.client.submit(
            "tally",
            AddHere(CLOSING_AMOUNT),
            None,
            waits=True,
            group=group,
            done=lambda call: self._check(call.result, checker, CLOSING_AMOUNT, floor),
        )


class RawCounterClient(RawClient):
    """Reads and increments the partition counters without the client core."""

    def __init__(
        self,
        cluster: Cluster,
        name: str,
        source: random.Random,
        counters: dict[int, CounterChecker],
    ) -> None:
        super().__init__(cluster, name, source)
        self.counters = counters
        self.finishing = False
        self.completed = 0
        self._pace_s = source.choice((0.02, 0.1, 0.3))
        self._short_lived = source.random() < 0.5

    def work(self) -> None:
        """Start the next operation, unless the run is ending."""
        if self.finishing:
            return
        group = self.random.choice(list(self.counters))
        checker = self.counters[group]
        floor = checker.high
        if self.random.random() < 0.4:
            self.request(
                "tally", group, GetHere(), lambda result: self._got(checker, result, floor),
                self._horizon_us(group),
            )  # fmt: skip
        else:
            amount = self.random.randint(1, 3)
            checker.indeterminate += amount
            self.request(
                "tally", group, AddHere(amount),
                lambda result: self._added(checker, amount, result, floor),
                self._horizon_us(group),
            )  # fmt: skip

    def _horizon_us(self, group: int) -> int:
        if not self._short_lived:
            return LONG_LIFETIME_US
        return self.log_time_us(group) + 1 + self.random.randrange(SHORT_LIFETIME_US)

    def _got(self, checker: CounterChecker, result: Result, floor: int) -> None:
        if type(result) is not ValueHere:
            raise Violation(f"{self.name} was answered {result}")
        checker.read(self.name, result.total, floor)
        self._rest()

    def _added(self, checker: CounterChecker, amount: int, result: Result, floor: int) -> None:
        if isinstance(result, Failure) and result.code is Code.STALE_REQUEST:
            self._rest()  # indeterminate: an earlier copy may have been applied
            return
        if type(result) is not ValueHere:
            raise Violation(f"{self.name} was answered {result}")
        checker.added(self.name, amount, result.total, floor)
        checker.indeterminate -= amount
        self._rest()

    def _rest(self) -> None:
        self.completed += 1
        rest = self.random.expovariate(1 / self._pace_s)
        self.scheduler.at(self.scheduler.now + rest, self.work)
