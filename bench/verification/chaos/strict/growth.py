"""Samples what processes hold, and compares the second third of a run with the last."""

from __future__ import annotations

import os
import statistics
from collections.abc import Mapping, Sequence
from pathlib import Path
from typing import NamedTuple

import msgspec

LIMIT = 0.05

JUDGED_FROM_MINUTES = 15.0
"""Nodes remember a client's responses for five minutes, so they are meant to grow for that long.
That must be over within the first third."""


class Usage(NamedTuple):
    memory_kib: float
    descriptors: float
    threads: float


QUANTILES = Usage(memory_kib=0.5, descriptors=0.1, threads=0.1)
"""What stands for a third's samples. Descriptors and threads come and go with every short-lived
client, and a leak raises the level to which they return."""


class Growth(msgspec.Struct, frozen=True):
    """The levels of the second and the last third."""

    process: str
    resource: str
    second: float
    last: float

    @property
    def excessive(self) -> bool:
        return (self.last - self.second) / self.second >= LIMIT

    def __str__(self) -> str:
        change = self.last / self.second - 1
        return f"{self.resource} {self.second:.0f} → {self.last:.0f} ({change:+.1%})"


def usage(pid: int) -> Usage:
    """Raises OSError without Linux's /proc."""
    folder = Path(f"/proc/{pid}")
    pages = int((folder / "statm").read_text().split()[1])
    return Usage(
        memory_kib=pages * os.sysconf("SC_PAGE_SIZE") / 1024,
        descriptors=len(os.listdir(folder / "fd")),
        threads=len(os.listdir(folder / "task")),
    )


class Samples:
    def __init__(self) -> None:
        self._series: dict[str, list[tuple[float, Usage]]] = {}

    def take(self, at_s: float, processes: Mapping[str, Sequence[int]]) -> None:
        """Record the mean of the processes that go by each name."""
        for name, pids in processes.items():
            self.add(at_s, name, Usage(*map(statistics.fmean, zip(*map(usage, pids), strict=True))))

    def add(self, at_s: float, name: str, sample: Usage) -> None:
        self._series.setdefault(name, []).append((at_s, sample))

    def latest(self) -> dict[str, Usage]:
        return {name: series[-1][1] for name, series in self._series.items()}

    def growth(self, seconds: float) -> list[Growth]:
        """Empty if one of the two thirds has no sample."""
        rows = []
        for name, series in self._series.items():
            second = [sample for at_s, sample in series if seconds / 3 <= at_s < 2 * seconds / 3]
            last = [sample for at_s, sample in series if at_s >= 2 * seconds / 3]
            for field, resource in enumerate(Usage._fields if second and last else ()):
                rows.append(Growth(name, resource, _level(second, field), _level(last, field)))
        return rows


def _level(samples: Sequence[Usage], field: int) -> float:
    values = sorted(sample[field] for sample in samples)
    return values[int(QUANTILES[field] * len(values))]
