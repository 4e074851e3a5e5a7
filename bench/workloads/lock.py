"""`coterie bench lock` and `coterie bench transactions`.

Results include durability, CPU time and the ratio to the bare path measured in the same run.
"""

from __future__ import annotations

import json
from collections.abc import Callable
from statistics import median
from typing import Any, NamedTuple

import click
import msgspec

from .. import options
from ..clusters import cluster_endpoints, read_counters
from ..figures import Figures, Recorder, middle, table
from ..processes import (
    run_together,
    started,
)
from .bare import run_bare
from .load import Load

CLIENTS = options.integer("--clients", 128, 1, 100_000, "Concurrent tasks.")
MEASURING = (
    options.seconds,
    options.integer("--processes", 1, 1, 64, "Client processes to spread the tasks over."),
    options.real("--rate", 0.0, 0, None, "Fixed operations per second; unlimited by default."),
    options.repeat,
    options.endpoints,
    options.durability,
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
    how = Measuring(**shared)
    load = Load([], clients, how.seconds, how.rate, names=names)
    alone = Load([], 1, how.seconds) if 0 < names < clients else None
    measure(load, how, alone)


@click.command()
@CLIENTS
@options.integer("--locks", 5, 1, 1000, "Locks per transaction.")
@click.option("--by-one", is_flag=True, help="Take the locks one by one.")
@measuring
def transactions(clients: int, locks: int, by_one: bool, **shared: Any) -> None:
    """Measure transactions: begin, take uncontended locks and commit, as one operation."""
    how = Measuring(**shared)
    measure(Load([], clients, how.seconds, how.rate, locks=locks, by_one=by_one), how, None)


def measure(load: Load, how: Measuring, alone: Load | None) -> None:
    """Alternate the load with its baselines and print the results."""
    runs: list[Run] = []
    ceilings: list[Figures] = []
    singles: list[Run] = []
    with cluster_endpoints(how.endpoints, how.durability, secure=how.secure) as addresses:
        before = read_counters(addresses)
        load = msgspec.structs.replace(load, endpoints=addresses)
        for _ in range(how.repeat):
            runs.append(run_loads(split(load, min(how.processes, load.tasks))))
            if alone is not None:
                singles.append(run_loads([msgspec.structs.replace(alone, endpoints=addresses)]))
            if how.bare:
                ceilings.append(run_bare(load.tasks, load.seconds, before.durability))
        elections = read_counters(addresses).term - before.term
    show(runs, ceilings, singles, elections, how.as_json)


class Run(NamedTuple):
    """One run of a load, and how many entries the cluster committed in it."""

    figures: Figures
    commits: int


def split(load: Load, processes: int) -> list[Load]:
    """The same load spread over several processes; every task keeps its own number."""
    loads = []
    first = 0
    for number in range(processes):
        tasks = load.tasks // processes + (number < load.tasks % processes)
        rate = load.rate * tasks / load.tasks
        loads.append(msgspec.structs.replace(load, tasks=tasks, rate=rate, first=first))
        first += tasks
    return loads


def run_loads(loads: list[Load]) -> Run:
    """Run the processes side by side, over the same seconds."""
    recorder, addresses = Recorder(), loads[0].endpoints
    with started(Load.__module__, loads) as processes:
        before = read_counters(addresses)
        clients_s = run_together(processes)
        after = read_counters(addresses)
        for process in processes:
            recorder.merge(process.output())
    used = after.cpu_since(before)
    tasks = sum(load.tasks for load in loads)
    figures = recorder.figures(
        "coterie", tasks, loads[0].seconds, before.durability, {**used, "clients": clients_s}
    )
    return Run(figures, after.commits - before.commits)


def show(
    runs: list[Run], ceilings: list[Figures], singles: list[Run], elections: int, as_json: bool
) -> None:
    """Print the median run of each kind and the median of the paired ratios."""
    measured = [run.figures for run in runs]
    alone = [run.figures for run in singles]
    shown = {
        kind: middle(figures)
        for kind, figures in (("cluster", measured), ("alone", alone), ("bare", ceilings))
        if figures
    }
    pairs = zip(measured, ceilings, strict=False)
    ratios = [run.ops_per_s / bare.ops_per_s for run, bare in pairs if bare.ops_per_s]
    ratio = round(median(ratios), 3) if ratios else None
    handed = handover(runs, singles)
    if as_json:
        found = {kind: figures.as_dict() for kind, figures in shown.items()}
        both = {"cluster": None, "bare": None, **found, **handed}
        click.echo(json.dumps({**both, "ratio": ratio, "elections": elections}))
        return
    click.echo(table(shown.values()))
    if ratio is not None:
        click.echo(f"ratio to the bare path: {ratio:.2f}")
    if handed:
        click.echo(
            f"a handover: {handed['handover_ms']:.2f} ms, {handed['handover_ratio']:.2f} x an "
            f"operation of one task; {handed['commits_per_handover']:.2f} commits each"
        )
    if elections:
        click.echo(f"elections during the run: {elections}")


def handover(runs: list[Run], singles: list[Run]) -> dict[str, float]:
    """Compare a contended handover with an uncontended operation, as medians of paired runs."""
    pairs = [
        (run, single.figures.ops_per_s)
        for run, single in zip(runs, singles, strict=False)
        if run.figures.operations and single.figures.ops_per_s
    ]
    if not pairs:
        return {}
    per_s = [run.figures.ops_per_s for run, _ in pairs]
    commits = [run.commits / run.figures.operations for run, _ in pairs]
    ratios = [single / rate for (_, single), rate in zip(pairs, per_s, strict=True)]
    return {
        "handover_ms": round(1000 / median(per_s), 3),
        "handover_ratio": round(median(ratios), 3),
        "commits_per_handover": round(median(commits), 3),
    }
