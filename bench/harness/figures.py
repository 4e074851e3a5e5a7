"""Summarizes latencies, and prints the figures."""

from __future__ import annotations

import json
from collections.abc import Iterable, Mapping, Sequence

import click
import msgspec

MEBIBYTE = 1024 * 1024


class Figures(msgspec.Struct, frozen=True):
    """What one run measured. Latencies in milliseconds, CPU in seconds per process or role."""

    name: str
    tasks: int
    seconds: float
    durability: str
    operations: int
    ops_per_s: float
    p50_ms: float
    p95_ms: float
    p99_ms: float
    max_ms: float
    cpu_s: dict[str, float]


def summarize(
    name: str,
    latencies_s: Iterable[float],
    *,
    tasks: int,
    seconds: float,
    durability: str,
    cpu_s: Mapping[str, float],
) -> Figures:
    ordered = sorted(latencies_s)
    return Figures(
        name=name,
        tasks=tasks,
        seconds=round(seconds, 3),
        durability=durability,
        operations=len(ordered),
        ops_per_s=round(len(ordered) / seconds, 1),
        p50_ms=milliseconds(ordered, 0.50),
        p95_ms=milliseconds(ordered, 0.95),
        p99_ms=milliseconds(ordered, 0.99),
        max_ms=milliseconds(ordered, 1.0),
        cpu_s={role: round(seconds_used, 2) for role, seconds_used in cpu_s.items()},
    )


def milliseconds(ordered_s: Sequence[float], share: float) -> float:
    """Return a nearest-rank percentile, or 0.0 without samples."""
    if not ordered_s:
        return 0.0
    rank = max(0, -int(-share * len(ordered_s) // 1) - 1)
    return round(ordered_s[rank] * 1000, 3)


def report(result: object, text: str, as_json: bool) -> None:
    """Print a benchmark's result as JSON, or else its text."""
    click.echo(json.dumps(msgspec.to_builtins(result)) if as_json else text)


def table(runs: Iterable[Figures]) -> str:
    """The figures of several runs as aligned text."""
    head = ("run", "durability", "tasks", "ops/s", "p50 ms", "p95 ms", "p99 ms", "max ms", "CPU s")
    rows: list[tuple[str, ...]] = [head]
    for run in runs:
        cpu = " ".join(f"{role} {used:.1f}" for role, used in run.cpu_s.items())
        times = (f"{t:,.2f}" for t in (run.p50_ms, run.p95_ms, run.p99_ms, run.max_ms))
        rows.append(
            (run.name, run.durability, str(run.tasks), f"{run.ops_per_s:,.0f}", *times, cpu)
        )
    widths = [max(len(row[i]) for row in rows) for i in range(len(head))]
    numbers = range(2, len(head) - 1)
    return "\n".join(
        "  ".join(
            cell.rjust(width) if i in numbers else cell.ljust(width)
            for i, (cell, width) in enumerate(zip(row, widths, strict=True))
        ).rstrip()
        for row in rows
    )
