"""The keys of a bench, and the bound of an ideal cache for them."""

from __future__ import annotations

import random

import pytest

from coterie.bench.workloads.zipf import Keys, ideal_hit_rate


def test_keys_come_as_often_as_zipf_says() -> None:
    drawn = Keys(50, 1.2, random.Random(1)).many(20_000)
    assert set(drawn) <= set(range(50))
    assert drawn.count(0) / drawn.count(9) == pytest.approx(10**1.2, rel=0.2)
    even = Keys(10, 0.0, random.Random(1)).many(10_000)
    assert all(even.count(number) == pytest.approx(1000, rel=0.2) for number in range(10))


@pytest.mark.parametrize(("keys", "exponent", "rate"), [(120, 1.2, 0.973), (300, 0.99, 0.745)])
def test_without_writes_it_is_the_rate_of_an_lru(keys: int, exponent: float, rate: float) -> None:
    """Against the Che approximation of an LRU of 100 lines (docs of the cache)."""
    assert ideal_hit_rate(keys, exponent, 0.0, 1, 100) == pytest.approx(rate, abs=0.015)


def test_a_write_costs_the_others_a_miss() -> None:
    read_only = ideal_hit_rate(50, 1.2, 0.0, 3, 100)
    assert read_only == 1.0
    assert read_only > ideal_hit_rate(50, 1.2, 0.02, 3, 100) > ideal_hit_rate(50, 1.2, 0.1, 3, 100)
    assert ideal_hit_rate(50, 1.2, 0.1, 1, 100) == 1.0, "alone, a writer holds what it wrote"
