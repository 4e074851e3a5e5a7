"""Cost of the deadlock search on enqueue, and of one sweep slice.

The backward search usually suffices. With `popular` it hits its limit, and so does the forward one.
"""

from __future__ import annotations

import random
from typing import Any

import pytest
from pytest_benchmark.fixture import BenchmarkFixture

from coterie.protocols.lock.deadlock import Search
from coterie.protocols.lock.messages import Acquire, BeginTransaction, Queued, Withdraw
from coterie.protocols.lock.resolver import BACKWARDS_MAX
from coterie.protocols.lock.sweep import SLICE
from coterie.protocols.lock.table import LockTable

from support.control_group import ControlGroup

pytestmark = [
    pytest.mark.slow,
    pytest.mark.benchmark(group="deadlock", max_time=0.5, min_rounds=5, disable_gc=True),
]

WAITS = 10_000


class Crowd:
    """A lock table with many waits, and one owner that has something others wait for."""

    def __init__(self, popular: bool = False) -> None:
        self.group = ControlGroup()
        self.moment = self.group.replica.moment
        self.session = self.group.open(client=7)
        self.table: LockTable = self.group.locks
        self.root = self.begin()
        self.do(Acquire("root", owner=self.root))
        for _ in range(BACKWARDS_MAX + 1 if popular else 1):
            self.do(Acquire("root"))

    def do(self, operation: Any) -> Any:
        self.moment.number += 1
        self.moment.session, self.moment.client = self.session, 7
        result = self.table.apply(self.moment, operation)
        self.group.replica.take_notifications()
        return result

    def begin(self) -> int:
        owner: int = self.do(BeginTransaction()).transaction
        return owner

    def wait(self, name: str) -> Any:
        """Begin to wait, which looks for a cycle, and leave again."""
        result = self.do(Acquire(name, owner=self.root))
        self.do(Withdraw(result.wait))
        return result

    def waits(self) -> dict[str, list[int]]:
        return {name: list(waits) for name, waits in self.table.index.waits.items()}

    def measure_wait(self, benchmark: BenchmarkFixture, name: str) -> None:
        """There is no cycle, so the request must be queued and no other wait aborted."""
        before = self.waits()
        assert isinstance(benchmark(self.wait, name), Queued)
        assert self.waits() == before


POPULAR = pytest.mark.parametrize("popular", [False, True])


@POPULAR
@pytest.mark.parametrize("holding", [False, True])
def test_ten_thousand_waits_of_one_name(
    benchmark: BenchmarkFixture, holding: bool, popular: bool
) -> None:
    """`holding`: each of those who wait holds another lock."""
    crowd = Crowd(popular)
    crowd.do(Acquire("crowded"))
    for number in range(WAITS - 1):
        owner = crowd.begin() if holding else 0
        if holding:
            crowd.do(Acquire(f"own/{number}", owner=owner))
        crowd.do(Acquire("crowded", shared=number % 3 == 0, owner=owner))
    crowd.measure_wait(benchmark, "crowded")


@POPULAR
def test_ten_thousand_waits_of_two_names(benchmark: BenchmarkFixture, popular: bool) -> None:
    """5,000 owners wait for both."""
    crowd = Crowd(popular)
    for name in ("crowded", "other"):
        crowd.do(Acquire(name))
    for _ in range(WAITS // 2):
        owner = crowd.begin()
        for name in ("crowded", "other"):
            crowd.do(Acquire(name, owner=owner))
    crowd.measure_wait(benchmark, "crowded")


@POPULAR
def test_nine_thousand_that_share_a_name_and_wait(
    benchmark: BenchmarkFixture, popular: bool
) -> None:
    crowd = Crowd(popular)
    crowd.do(Acquire("gate"))
    for _ in range(9_000):
        owner = crowd.begin()
        crowd.do(Acquire("crowded", shared=True, owner=owner))
        crowd.do(Acquire("gate", owner=owner))
    crowd.measure_wait(benchmark, "crowded")


@POPULAR
def test_ten_thousand_waits_of_5000_names(benchmark: BenchmarkFixture, popular: bool) -> None:
    """Each of 5,000 owners holds one lock and waits for an earlier one's; as many wait beside."""
    crowd, source = Crowd(popular), random.Random(1)
    owners = [crowd.begin() for _ in range(WAITS // 2)]
    for number, owner in enumerate(owners):
        crowd.do(Acquire(f"lock/{number}", owner=owner))
    for number, owner in enumerate(owners[1:], 1):
        crowd.do(Acquire(f"lock/{source.randrange(number)}", owner=owner))
    for number in range(WAITS // 2):
        crowd.do(Acquire(f"lock/{number}"))
    crowd.measure_wait(benchmark, f"lock/{len(owners) - 1}")


@POPULAR
def test_a_chain_of_5000_owners(benchmark: BenchmarkFixture, popular: bool) -> None:
    """Everybody waits for the next."""
    crowd = Crowd(popular)
    owners = [crowd.begin() for _ in range(WAITS // 2)]
    for number, owner in enumerate(owners):
        crowd.do(Acquire(f"lock/{number}", owner=owner))
    for number, owner in enumerate(owners[:-1]):
        crowd.do(Acquire(f"lock/{number + 1}", owner=owner))
    crowd.measure_wait(benchmark, "lock/0")


def test_a_slice_of_the_sweep(benchmark: BenchmarkFixture) -> None:
    crowd = Crowd()
    owners = [crowd.begin() for _ in range(WAITS // 2)]
    for number, owner in enumerate(owners):
        crowd.do(Acquire(f"lock/{number}", owner=owner))
    for number, owner in enumerate(owners[:-1]):
        crowd.do(Acquire(f"lock/{number + 1}", owner=owner))

    def first_slice() -> Search:
        search = Search(crowd.table.index, crowd.table.alive, crowd.table.index.owners)
        assert search.advance(SLICE) is None
        return search

    search = benchmark(first_slice)
    assert SLICE <= search.visited < 2 * SLICE
    assert not search.finished
