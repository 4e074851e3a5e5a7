"""A client of the partitions' counters that speaks the wire protocol itself."""

from __future__ import annotations

import random

from .....protocols.errors import Code
from .....protocols.plugin import Failure, Result
from ..checkers.counter import CounterChecker
from ..cluster import Cluster
from ..counter import AddHere, GetHere, ValueHere
from ..raw_client import RawClient
from ..violation import Violation

LONG_LIFETIME_US = 300_000_000
"""Beyond the log time of any run, yet within the limit that nodes accept."""

SHORT_LIFETIME_US = 1_500_000
"""Short request lifetime, which exercises the expiry of deduplication records."""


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
