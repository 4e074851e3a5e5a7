"""Tells a load generator that got no CPU from a cluster that did not serve.

Both miss their deadlines. But a process that waits for the cluster sleeps, and a starved one is
runnable. Linux counts each thread's time on a run queue in `schedstat`. A timer's lag would be
simpler, but it needs code in each process, and another release's clients have none.

Without /proc, no process counts as starved.
"""

from __future__ import annotations

import contextlib
import math
import threading
import time
from collections import deque
from collections.abc import Callable, Collection, Iterator, Mapping
from pathlib import Path

STARVED_SHARE = 0.25
"""A process is starved in a period if it waited for a CPU for this part of it."""

SAMPLE_S = 0.5
SAMPLES_MAX = 2_400
"""Per process. They cover at least twenty minutes."""

PROC = Path("/proc")


class CpuWatch:
    """Records when processes waited for a CPU, for the duration of a `with` block. Thread-safe.

    `processes` returns their ids by name. The children of a process count as its threads, and time
    in which it is stopped counts as waiting.
    """

    def __init__(self, processes: Callable[[], Mapping[str, int]]) -> None:
        self._processes = processes
        self._waits: dict[str, deque[tuple[float, float]]] = {}
        """The start and end of each wait. One interval stands for those of a sample."""
        self._totals_s: dict[str, dict[str, float]] = {}
        """By process and thread."""
        self._sampled_at = time.monotonic()
        self._mutex = threading.Lock()
        self._ended = threading.Event()
        self._thread = threading.Thread(target=self._watch, daemon=True)

    def __enter__(self) -> CpuWatch:
        self._thread.start()
        return self

    def __exit__(self, *_: object) -> None:
        self._ended.set()
        self._thread.join()

    def starved(self, since: float, until: float = math.inf, among: Collection[str] = ()) -> str:
        """Describe the most starved process between two monotonic times, or return ""."""
        with self._mutex:
            self._sample()
            until = min(until, self._sampled_at)
            waited_s = {
                name: _covered_s(self._waits.get(name, ()), since, until)
                for name in among or self._waits
            }
        name = max(waited_s, key=waited_s.__getitem__, default=None)
        if name is None or waited_s[name] <= STARVED_SHARE * (until - since):
            return ""
        return (
            f"the load generator was starved: {name} waited for a CPU for {waited_s[name]:.1f} of "
            f"{until - since:.1f} s. Repeat the run on a quieter machine, or with less load"
        )

    def _watch(self) -> None:
        while not self._ended.wait(SAMPLE_S):
            with self._mutex:
                self._sample()

    def _sample(self) -> None:
        """The kernel adds a wait when it ends, so one can be longer than `SAMPLE_S`."""
        children: dict[int, list[int]] = {}
        for pid in (int(folder.name) for folder in PROC.glob("[0-9]*")):
            children.setdefault(_stat(pid)[1], []).append(pid)
        now = time.monotonic()
        for name, pid in self._processes().items():
            waited_s = now - self._sampled_at if _stat(pid)[0] == "T" else 0.0
            before_s = self._totals_s.get(name, {})
            self._totals_s[name] = dict(_waits_s(pid, children))
            for thread, total_s in self._totals_s[name].items():
                waited_s = max(waited_s, total_s - before_s.get(thread, 0.0))
            self._waits.setdefault(name, deque(maxlen=SAMPLES_MAX)).append((now - waited_s, now))
        self._sampled_at = now


def _covered_s(waits: Collection[tuple[float, float]], since: float, until: float) -> float:
    """How much of a period lies in at least one of the intervals."""
    covered_s = 0.0
    for start, end in sorted(waits):
        covered_s += max(0.0, min(end, until) - max(start, since))
        since = max(since, end)
    return covered_s


def _waits_s(pid: int, children: Mapping[int, list[int]]) -> Iterator[tuple[str, float]]:
    """The id and the total wait of each thread of a process and its descendants."""
    with contextlib.suppress(OSError):  # It has ended.
        for thread in list((PROC / str(pid) / "task").iterdir()):
            with contextlib.suppress(OSError):
                yield thread.name, int((thread / "schedstat").read_text().split()[1]) / 1e9
    for child in children.get(pid, ()):
        yield from _waits_s(child, children)


def _stat(pid: int) -> tuple[str, int]:
    """A process's state and parent, or ("", 0) if it has ended."""
    try:
        fields = (PROC / str(pid) / "stat").read_bytes().rpartition(b")")[2].split()
    except OSError:
        return "", 0
    return fields[0].decode(), int(fields[1])
