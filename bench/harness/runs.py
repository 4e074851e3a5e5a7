"""Runs workers against a cluster, and repeats runs in pairs."""

from __future__ import annotations

import contextlib
from array import array
from collections.abc import Callable, Iterable, Mapping, Sequence
from statistics import median
from typing import Any, NamedTuple, TypeVar

from .clusters import Counters, read_counters
from .figures import Figures, summarize
from .loops import Load
from .processes import Worker, WorkerFunction, expect_all

T = TypeVar("T")


class Run(NamedTuple):
    """The workers' results and CPU seconds, and the cluster's counters around the measurement."""

    loads: Sequence[Load]
    results: list[Any]
    workers_cpu_s: float
    before: Counters
    after: Counters

    def figures(self, name: str, *, counted: int | None = None, role: str = "clients") -> Figures:
        """Summarize the latencies that the first `counted` workers returned, by default all. `role`
        labels the CPU time of the workers."""
        return summarize(
            name,
            array("d", b"".join(self.results[:counted])),
            tasks=sum(load.tasks for load in self.loads[:counted]),
            seconds=self.loads[0].seconds,
            durability=self.before.durability,
            cpu_s={**self.after.cpu_since(self.before), role: self.workers_cpu_s},
        )


def run_workers(
    function: WorkerFunction, loads: Sequence[Load], *, in_order: bool = False, python: str = ""
) -> Run:
    """Run a worker per load, all over the same interval. With `in_order`, each is ready before the
    next starts."""
    with contextlib.ExitStack() as stack:
        starting = (stack.enter_context(Worker(function, load, python)) for load in loads)
        workers = []
        for worker in starting if in_order else list(starting):
            worker.expect("ready")
            workers.append(worker)
        before = read_counters(loads[0].endpoints)
        for worker in workers:
            worker.signal()
        cpu_s = sum(map(float, expect_all(workers, "done")))
        after = read_counters(loads[0].endpoints)
        return Run(loads, [worker.finish() for worker in workers], cpu_s, before, after)


def in_turns(
    variants: Mapping[str, Callable[[], T]],
    rounds: int,
    progress: Callable[[dict[str, list[T]]], None] = lambda _: None,
) -> dict[str, list[T]]:
    """Run every variant once per round. Return the results by variant, in the order of rounds."""
    results: dict[str, list[T]] = {name: [] for name in variants}
    order = list(variants)
    for _ in range(rounds):
        for name in order:
            results[name].append(variants[name]())
        order.reverse()  # so that no variant always goes first
        progress(results)
    return results


def paired_ratio(
    figures: Iterable[float], references: Iterable[float], digits: int = 3
) -> float | None:
    """Return the median of the ratios within each round, in which a change in the machine's speed
    cancels out. Rounds with a reference of 0 are left out."""
    pairs = zip(figures, references, strict=False)
    ratios = [figure / reference for figure, reference in pairs if reference]
    return round(median(ratios), digits) if ratios else None


def middle(runs: Sequence[T], rate: Callable[[T], float]) -> T:
    """Return the run with the median rate; of two, the earlier, so that neither is favoured."""
    order = sorted(range(len(runs)), key=lambda number: rate(runs[number]))
    return runs[min(order[(len(runs) - 1) // 2], order[len(runs) // 2])]
