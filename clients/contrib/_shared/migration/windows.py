"""Reads the hits that releases up to 0.8 counted in the moving and sliding windows of `limits`.

They stay where they are until they expire, and a hit subtracts them from its limit. Copying them
would miss the hits of old processes that still run. Once no such counter is left, nothing is read.

| Key | Value |
|---|---|
| `clock` | Nothing. The part of its TTL that has passed is the time |
| `ROOT/bucketN/KEY` | Hits of a moving window. It expires when the last of them leaves the window |
| `ROOT/N/KEY` | Hits of sliding window number N. It expires one window after that has ended |
"""

from __future__ import annotations

import math
from collections.abc import Callable, Iterable
from typing import NamedTuple

from .....bus.timers import monotonic
from ....cache.cache import Cache
from ....cache.requests import TTL_MAX_S
from ..names import valid_name

CLOCK = "clock"
BUCKETS = 22

RECHECK_S = 60.0
"""While there are old counters, a process looks this often whether they are gone."""


class OldSliding(NamedTuple):
    total: int = 0
    reset_s: float = 0.0


class OldWindows:
    def __init__(self, cache: Cache, root: str) -> None:
        self._cache = cache
        self._root = root
        self._check_at: dict[int, float] = {}
        """By a sliding window's length, or 0 for moving windows. Infinite once they are gone."""

    def moving_names(self, key: str) -> list[str]:
        if not self._exist(0, lambda: ["bucket"]):
            return []
        return [self._name(f"bucket{number}", key) for number in range(BUCKETS)]

    def moving_total(self, key: str) -> int:
        return sum(self._counts(self.moving_names(key)).values())

    def moving_reset_s(self, key: str) -> float:
        return min(map(self._left_s, self._counts(self.moving_names(key))), default=math.inf)

    def sliding_names(self, key: str, expiry: int) -> list[str]:
        if not self._exist(expiry, lambda: [f"{number}/" for number in self._numbers(expiry)]):
            return []
        return [self._name(number, key) for number in self._numbers(expiry)]

    def sliding(self, key: str, expiry: int) -> OldSliding:
        total, reset_s = 0, 0.0
        for name, count in self._counts(self.sliding_names(key, expiry)).items():
            left_s = self._left_s(name)
            total += math.floor(count * min(1.0, left_s / expiry))
            reset_s = left_s - expiry if left_s > expiry else left_s
        return OldSliding(total, reset_s)

    def _exist(self, kind: int, parts: Callable[[], Iterable[str]]) -> bool:
        """Whether the name of some old counter continues with one of the `parts`."""
        if monotonic() >= self._check_at.get(kind, -math.inf):
            exist = CLOCK in self._cache and any(
                any(self._cache.keys(self._root + part)) for part in parts()
            )
            self._check_at[kind] = monotonic() + RECHECK_S if exist else math.inf
        return self._check_at[kind] != math.inf

    def _numbers(self, expiry: int) -> range:
        """The sliding windows that can be in use, wherever they start."""
        aligned = int((TTL_MAX_S - self._left_s(CLOCK)) // expiry)
        return range(aligned - 2, aligned + 2)

    def _counts(self, names: list[str]) -> dict[str, int]:
        """A counter is negative if a refused hit was subtracted after it had expired."""
        values = self._cache.get_many(names) if names else {}
        return {name: int(value) for name, value in values.items() if int(value) > 0}

    def _left_s(self, name: str) -> float:
        try:
            return self._cache.ttl(name) or 0.0
        except KeyError:
            return 0.0

    def _name(self, part: object, key: str) -> str:
        return valid_name(f"{self._root}{part}/{key}")
