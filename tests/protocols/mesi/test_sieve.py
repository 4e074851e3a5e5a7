"""SIEVE evicts as in the paper and has a higher hit rate than LRU."""

from __future__ import annotations

import random
from itertools import accumulate

import pytest

from coterie.protocols.mesi.cacher.eviction import POLICIES, Eviction, Lease, Line, LruCache
from coterie.protocols.mesi.messages import Name
from coterie.protocols.plugin import FOREVER


class Paper:
    """SIEVE as its paper has it: one list, newest first, and a hand that moves towards the head."""

    def __init__(self, capacity: int) -> None:
        self.capacity = capacity
        self.names: list[Name] = []
        self.used: dict[Name, bool] = {}
        self.hand: Name | None = None

    def read(self, name: Name) -> bool:
        if name in self.used:
            self.used[name] = True
            return True
        if len(self.names) == self.capacity:
            place = self.names.index(self.hand) if self.hand is not None else len(self.names) - 1
            while self.used[self.names[place]]:
                self.used[self.names[place]] = False
                place = place - 1 if place else len(self.names) - 1
            self.hand = self.names[place - 1] if place else None
            self.remove(self.names[place])
        self.names.insert(0, name)
        self.used[name] = False
        return False

    def remove(self, name: Name) -> None:
        if name == self.hand:
            place = self.names.index(name)
            self.hand = self.names[place - 1] if place else None
        self.names.remove(name)
        del self.used[name]


def read(lru: LruCache, lease: Lease, name: Name) -> bool:
    """Read through the lru; true for a hit."""
    if lru.hit(name) is not None:
        return True
    lru.put(name, Line(b"v", 1, 1, "S", lease, FOREVER, 0.0))
    return False


@pytest.mark.slow
@pytest.mark.parametrize("capacity", [1, 2, 5, 20])
def test_sieve_matches_the_algorithm_in_its_paper(capacity: int) -> None:
    source, lease = random.Random(capacity), Lease(1, 1, 1, FOREVER)
    lru, paper = POLICIES["sieve"](capacity, lambda: 0.0), Paper(capacity)
    for _ in range(5_000):
        name = ("c", f"k{min(source.randrange(40), source.randrange(40))}")
        if source.random() < 0.05 and name in lru.lines:  # somebody wrote it
            lru.drop(name, "coherence")
            paper.remove(name)
        assert read(lru, lease, name) == paper.read(name)
        assert lru.lines.keys() == paper.used.keys()
        lru.check()
    assert lease.lines == len(lru.lines) == capacity


def test_more_reads_are_hits_than_with_an_lru() -> None:
    """Zipf 1.0 over 1,000 keys, 100 lines; the best 100 keys alone are 69 % of all reads."""
    weights = list(accumulate(1 / rank for rank in range(1, 1_001)))
    keys = random.Random(1).choices(range(1_000), cum_weights=weights, k=50_000)

    def hits(eviction: Eviction) -> int:
        lru, lease = POLICIES[eviction](100, lambda: 0.0), Lease(1, 1, 1, FOREVER)
        return sum([read(lru, lease, ("c", str(key))) for key in keys])

    assert hits("sieve") > hits("lru") + 0.08 * len(keys)
