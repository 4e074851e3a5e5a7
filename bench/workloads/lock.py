"""`coterie bench lock` and `coterie bench transactions`.

Results include durability, CPU time and the ratio to the bare path measured in the same run.
"""

from __future__ import annotations

from collections.abc import Callable
from statistics import median
from typing import Any

import click
import msgspec

from ..harness import options
from ..harness.clusters import cluster_endpoints, read_counters
from ..harness.figures import Figures, report, table
from ..harness.runs import in_turns, middle, paired_ratio, run_workers
from . import lock_load
from .bare import run_bare
from .lock_load import LockLoad

CLIENTS = options.integer("--clients", 128, 1, 100_000, "Concurrent tasks.")
MEASURING = (
    options.seconds,
    options.integer("--processes", 1, 1, 64, "Client processes to spread the tasks over."),
    options.real("--rate", 0.0, 0, None, "Fixed operations per second; unlimited by default."),
    options.repeat,
    options.endpoints,
    options.durability,
    options.one_leader,
    options.secure,
    click.option(
        "--bare/--no-bare",
        default=True,
        show_default=True,
        help="Also measure the bare path: replication with no protocol logic.",
    ),
    options.as_json,
)


class Measuring(msgspec.Struct):
    """The options that both commands share."""

    seconds: float
    processes: int
    rate: float
    repeat: int
    endpoints: str | None
    durability: str
    secure: bool
    bare: bool
    as_json: bool


def measuring(command: Callable[..., None]) -> Callable[..., None]:
    for option in reversed(MEASURING):
        command = option(command)
    return command


@click.command()
@CLIENTS
@options.integer("--names", 0, 0, 100_000, "Locks to contend for; by default one per task.")
@measuring
def lock(clients: int, names: int, **shared: Any) -> None:
    """Measure lock throughput; an acquire and a release count as one operation each.

    With --names, tasks contend for that many locks and a handover (acquire and release) is one
    operation. Its cost is compared with that of an uncontended operation.
    """
    measure(Measuring(**shared), tasks=clients, names=names)


@click.command()
@CLIENTS
@options.integer("--locks", 5, 1, 1000, "Locks per transaction.")
@click.option("--by-one", is_flag=True, help="Take the locks one by one.")
@measuring
def transactions(clients: int, locks: int, by_one: bool, **shared: Any) -> None:
    """Measure transactions: begin, take uncontended locks and commit, as one operation."""
    measure(Measuring(**shared), tasks=clients, locks=locks, by_one=by_one)


def measure(how: Measuring, **fields: Any) -> None:
    """Alternate a `LockLoad` that has these fields with its baselines, and print the results."""
    commits: list[int] = []

    def on_cluster() -> Figures:
        run = run_workers(lock_load.run, load.split(how.processes))
        commits.append(run.after.of_group_0("commit") - run.before.of_group_0("commit"))
        return run.figures("coterie")

    with cluster_endpoints(how.endpoints, how.durability, secure=how.secure) as endpoints:
        before = read_counters(endpoints)
        load = LockLoad(endpoints=endpoints, seconds=how.seconds, rate=how.rate, **fields)
        variants: dict[str, Callable[[], Figures]] = {"cluster": on_cluster}
        if 0 < load.names < load.tasks:
            alone = LockLoad(endpoints=endpoints, seconds=how.seconds)
            variants["alone"] = lambda: run_workers(lock_load.run, [alone]).figures("coterie")
        if how.bare:
            variants["bare"] = lambda: run_bare(load.tasks, load.seconds, before.durability)
        runs = in_turns(variants, how.repeat)
        elections = read_counters(endpoints).elections_since(before)
    show(runs, commits, elections, how)


def show(
    runs: dict[str, list[Figures]], commits: list[int], elections: int, how: Measuring
) -> None:
    """Print the median run of each kind and the median of the paired ratios."""
    shown = {kind: middle(own, lambda run: run.ops_per_s) for kind, own in runs.items()}
    rates = {kind: [run.ops_per_s for run in own] for kind, own in runs.items()}
    lines = [table(shown.values())]
    # The bare path is never paced.
    ratio = None if how.rate else paired_ratio(rates["cluster"], rates.get("bare", ()))
    if ratio is not None:
        lines.append(f"ratio to the bare path: {ratio:.2f}")
    handover = {}
    # This compares a contended handover with an uncontended operation.
    if handover_ratio := paired_ratio(rates.get("alone", ()), rates["cluster"]):
        handover_ms = round(1000 / median(filter(None, rates["cluster"])), 3)
        each = paired_ratio(commits, [run.operations for run in runs["cluster"]])
        handover = {
            "handover_ms": handover_ms,
            "handover_ratio": handover_ratio,
            "commits_per_handover": each,
        }
        lines.append(
            f"a handover: {handover_ms:.2f} ms, {handover_ratio:.2f} x an operation of one task; "
            f"{each:.2f} commits each"
        )
    if elections:
        lines.append(f"elections during the run: {elections}")
    found = {"cluster": None, "bare": None, **shown, **handover}
    report({**found, "ratio": ratio, "elections": elections}, "\n".join(lines), how.as_json)
