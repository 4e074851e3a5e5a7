"""A node's throughput and latency over the last five minutes, for the dashboard's charts."""

from __future__ import annotations

import asyncio
from collections import deque
from collections.abc import Sequence

from ...protocols.traits import BACKGROUND
from .counters import BOUNDS_S, Counters, quantile_s

PERIOD_S = 5.0
SAMPLES = 60


class History:
    """A sample is the operations per second of each of `plugins`, then p50 and p99 in ms."""

    def __init__(
        self, loop: asyncio.AbstractEventLoop, counters: Counters, plugins: Sequence[str]
    ) -> None:
        self.samples: deque[list[float]] = deque(maxlen=SAMPLES)
        self._loop = loop
        self._plugins = plugins
        self._counters = counters
        self._at = loop.time()
        self._totals = [0] * (len(self._plugins) + len(BOUNDS_S) + 1)
        loop.call_later(PERIOD_S, self._sample)

    def _sample(self) -> None:
        self._loop.call_later(PERIOD_S, self._sample)
        now, responses = (
            self._loop.time(),
            [self._counters.responses_of(name) for name in self._plugins],
        )
        totals = [sum(n for k, n in a.kinds.items() if k not in BACKGROUND) for a in responses]
        totals += map(sum, zip(*(one.seconds.buckets for one in responses), strict=True))
        new = [total - before for total, before in zip(totals, self._totals, strict=True)]
        rates = [round(count / (now - self._at), 1) for count in new[: len(self._plugins)]]
        buckets = new[len(self._plugins) :] if any(rates) else []
        self.samples.append(rates + [round(1000 * quantile_s(buckets, q), 2) for q in (0.5, 0.99)])
        self._at, self._totals = now, totals
