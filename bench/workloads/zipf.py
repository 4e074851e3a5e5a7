"""Zipf-distributed keys, and the hit rate of an ideal MESI cache for them.

The ideal cache has no latency and no leases; an invalidation costs each holder one miss.
"""

from __future__ import annotations

import random
from bisect import bisect_left
from collections import OrderedDict
from itertools import accumulate

SIMULATED = 200_000
WARM_UP = 20_000


class Keys:
    """Numbers 0 … count-1, the n-th with a weight of 1/(n+1)^exponent (Zipf)."""

    def __init__(self, count: int, exponent: float, source: random.Random) -> None:
        self._bounds = list(accumulate(1 / (number + 1) ** exponent for number in range(count)))
        self._draw = source.random

    def next(self) -> int:
        return bisect_left(self._bounds, self._draw() * self._bounds[-1])

    def many(self, count: int) -> list[int]:
        return [self.next() for _ in range(count)]


def ideal_hit_rate(
    keys: int, exponent: float, writes: float, caches: int, lines: int, seed: int = 1
) -> float:
    """Simulate equally active LRU caches in which a writer keeps the line it wrote."""
    source = random.Random(seed)
    drawn = Keys(keys, exponent, source)
    held: list[OrderedDict[int, None]] = [OrderedDict() for _ in range(caches)]
    reads = hits = 0
    for number in range(WARM_UP + SIMULATED):
        key, own = drawn.next(), held[source.randrange(caches)]
        if source.random() < writes:
            for other in held:
                other.pop(key, None)
        elif number >= WARM_UP:
            reads += 1
            hits += key in own
        own[key] = None
        own.move_to_end(key)
        if len(own) > lines:
            own.popitem(last=False)
    return hits / reads if reads else 0.0
