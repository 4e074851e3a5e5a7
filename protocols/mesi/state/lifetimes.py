"""Measures how long results last in a cache that evicts them early. A statistic, not state.

A row has no time of its write, and storing one would enlarge every row. But versions rise with
time, so a few samples of both tell the age of any row.
"""

from __future__ import annotations

from bisect import bisect_right
from typing import NamedTuple

from ..messages import RESULTS_SUFFIX
from .table import Row

SAMPLE_US = 1_000_000
SAMPLES_MAX = 1_000
ERROR_DIVISOR = 16
"""An age may be too high by this part of it, or by `SAMPLE_US`."""

_ENDING = "results" + RESULTS_SUFFIX


class Lifetime(NamedTuple):
    """A result's eviction before its deadline. If it was written before this replica loaded its
    snapshot, `age_us` is only a lower bound."""

    evicted_at_us: int
    age_us: int
    is_exact: bool


class Lifetimes:
    def __init__(self) -> None:
        self.latest: dict[str, Lifetime] = {}
        """By result cache."""
        self._samples: list[tuple[int, int]] = []
        """The version and time of some writes, the oldest first."""

    def on_written(self, version: int, time_us: int) -> None:
        samples = self._samples
        if not samples or (time_us >= samples[-1][1] + SAMPLE_US and version > samples[-1][0]):
            samples.append((version, time_us))
            if len(samples) > SAMPLES_MAX:
                self._thin_out(time_us)

    def on_evicted(self, cache: str, row: Row, time_us: int) -> None:
        if self._samples and cache.endswith(_ENDING) and not 0 < row.deadline_us <= time_us:
            count = bisect_right(self._samples, row.version, key=lambda sample: sample[0])
            _, written_at_us = self._samples[max(0, count - 1)]
            self.latest[cache] = Lifetime(time_us, max(0, time_us - written_at_us), count > 0)

    def _thin_out(self, now_us: int) -> None:
        """Drop each sample whose neighbours are close to each other, compared with their age."""
        first, *middle, last = samples = self._samples
        kept = [first]
        for sample, (_, next_us) in zip(middle, samples[2:], strict=True):
            if (next_us - kept[-1][1]) * ERROR_DIVISOR > now_us - next_us:
                kept.append(sample)
        self._samples = [*kept, last]
