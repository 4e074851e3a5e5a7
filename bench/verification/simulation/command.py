"""`coterie simulate`: run one seed or a range of seeds.

Results do not depend on the number of processes. A violation exits 1 and prints a replay command.
"""

from __future__ import annotations

import gc
import multiprocessing
import signal
import sys
import time
from collections import Counter
from collections.abc import Iterable, Iterator, Mapping
from functools import partial

import click
from rich.progress import track

from ....clients.cli.console import EscapingConsole
from ....clients.cli.values import Seconds
from ....nodes.system import processor_s
from .faults.single import SINGLE_FAULTS
from .mix import TAKEN_DISKS
from .paths import PATHS
from .scenario import Options
from .simulator import KINDS, Failed, Simulation, Summary

GC_THRESHOLDS = 50_000, 20, 100
"""Runs allocate many long-lived objects; collecting less often is about 20 % faster."""


def _seeds(context: click.Context, parameter: click.Parameter, value: str | None) -> range | None:
    if value is None:
        return None
    first, dots, last = value.partition("..")
    if not dots or not first.isdecimal() or not last.isdecimal() or int(first) > int(last):
        raise click.BadParameter("give the first and the last seed, as 1..2000")
    return range(int(first), int(last) + 1)


def _faults(context: click.Context, parameter: click.Parameter, value: str) -> str:
    unknown = [kind for kind in value.split(",") if value and kind not in KINDS]
    if unknown:
        raise click.BadParameter(f"no such fault: {unknown[0]}; there are {', '.join(KINDS)}")
    return value


@click.command("simulate")
@click.option("--seed", type=click.IntRange(0), help="Run one seed and print its statistics.")
@click.option("--seeds", callback=_seeds, metavar="A..B", help="Run every seed in this range.")
@click.option(
    "--seconds",
    type=Seconds(0.5),
    default=10.0,
    help="Simulated seconds of faults per run.",
)
@click.option("--nodes", type=click.IntRange(1, 9), default=3, help="Initial cluster size.")
@click.option(
    "--groups", type=click.IntRange(0, 16), default=0, help="Raft groups; 0 lets the seed choose."
)
@click.option(
    "--faults",
    callback=_faults,
    default="",
    help="Inject only these faults, at a high rate: crash,cut,…",
)
@click.option(
    "--replace-disks", is_flag=True, help="Also wipe node after node, waiting only for /health."
)
@click.option(
    "--fill-disks",
    type=click.Choice(list(TAKEN_DISKS)),
    help="Fill small disks in every run. On this many of them, another program takes the rest.",
)
@click.option(
    "--one-fault",
    type=click.Choice([*SINGLE_FAULTS, "any"]),
    help="Only this fault, for the whole run. The cluster must serve meanwhile.",
)
@click.option("--strict", is_flag=True, help="Only routine events; any error or loss fails a run.")
@click.option("--one-dead", is_flag=True, help="As --strict, with one of at least five nodes dead.")
@click.option("--zones", is_flag=True, help="Give the nodes zones in every run, not only in some.")
@click.option("--users", is_flag=True, help="Enforce permissions in every run, not only in some.")
@click.option(
    "--require-paths", is_flag=True, help="Fail unless each counted path is reached by some run."
)
@click.option("--processes", type=click.IntRange(1), default=1, help="Worker processes.")
@click.option("--trace", is_flag=True, help="Print every event (needs --seed).")
def command(
    seed: int | None,
    seeds: range | None,
    seconds: float,
    nodes: int,
    groups: int,
    faults: str,
    replace_disks: bool,
    fill_disks: str | None,
    one_fault: str | None,
    strict: bool,
    one_dead: bool,
    zones: bool,
    users: bool,
    require_paths: bool,
    processes: int,
    trace: bool,
) -> None:
    """Simulate a cluster under crashes, pauses, disk faults and network partitions.

    The production code runs in simulated time, and invariants are checked after every event. Then
    the faults stop and the cluster must converge. Give --seed or --seeds. With the same options
    and the same Python, a seed always gives the same run.
    """
    if (seed is None) == (seeds is None):
        raise click.UsageError("give --seed N or --seeds A..B")
    if trace and seed is None:
        raise click.UsageError("--trace goes with --seed")
    if require_paths and seeds is None:
        raise click.UsageError("--require-paths goes with --seeds")
    if replace_disks and nodes < 3:
        raise click.UsageError("--replace-disks needs at least 3 nodes")
    if one_dead:
        strict = True
        nodes = max(nodes, 5)
    if strict and (faults or replace_disks or nodes < 3):
        raise click.UsageError("a strict run needs 3 nodes, and no --faults or --replace-disks")
    if fill_disks and (strict or replace_disks or groups == 1):
        raise click.UsageError("--fill-disks needs 2 groups, and no --strict or --replace-disks")
    if one_fault and (strict or faults or replace_disks or fill_disks or nodes < 3):
        raise click.UsageError("--one-fault needs 3 nodes, and no other option that adds faults")
    options = Options(
        seconds,
        nodes,
        groups,
        faults,
        replace_disks,
        users,
        strict,
        one_dead,
        fill_disks or "",
        one_fault or "",
        zones,
    )
    gc.set_threshold(*GC_THRESHOLDS)
    if seed is not None:
        _run_one(seed, options, trace)
    elif seeds is not None:
        totals = _run_many(seeds, options, processes)
        missed = [f"\n  {path}: {text}" for path, text in PATHS.items() if not totals.paths[path]]
        if require_paths and missed:
            click.echo(
                f"No run reached these paths:{''.join(missed)}\n"
                "Run more seeds, or extend the workloads and faults until one does.",
                err=True,
            )
            sys.exit(1)


class Totals:
    """Sums over the runs that passed."""

    def __init__(self) -> None:
        self.runs = self.events = self.elections = self.entries = 0
        self.operations = self.frames = self.torn = self.noticed = 0
        self.simulated_s = self.processor_s = self.settled_s = self.settled_max_s = 0.0
        self.faults: Counter[str] = Counter()
        self.network: Counter[str] = Counter()
        self.counts: Counter[str] = Counter()
        self.paths = dict.fromkeys(PATHS, 0)

    def add(self, summary: Summary, processor: float) -> None:
        self.runs += 1
        self.events += summary.events
        self.elections += summary.elections
        self.entries += summary.entries
        self.operations += summary.operations
        self.frames += summary.frames
        self.torn += summary.torn
        self.noticed += summary.noticed
        self.simulated_s += summary.simulated_s
        self.processor_s += processor
        self.settled_s += summary.settled_s
        self.settled_max_s = max(self.settled_max_s, summary.settled_s)
        self.faults.update(summary.faults)
        self.network.update(summary.network)
        self.counts.update(summary.counts)
        for path in summary.paths:
            self.paths[path] += 1

    def report(self) -> str:
        rate = self.events / max(self.processor_s, 1e-9)
        return "\n".join(
            (
                f"{self.simulated_s / 3600:.2f} simulated hours, {self.events:,} events,"
                f" {rate:,.0f} events/s per core",
                f"{self.elections:,} elections, {self.entries:,} entries,"
                f" {self.operations:,} operations, {self.frames:,} frames",
                f"converged within {self.settled_s / max(1, self.runs):.2f} s on average,"
                f" {self.settled_max_s:.2f} s at most",
                f"snapshots and states: {_format(self.counts)}",
                f"frames: {_format(self.network)}",
                f"faults: {_format(dict(self.faults.most_common()))}; {self.torn:,} writes torn,"
                f" {self.noticed:,} corruptions detected",
                f"runs that reached each path: {_format(self.paths)}",
            )
        )


def _format(counts: Mapping[str, int]) -> str:
    return ", ".join(f"{count:,} {name}" for name, count in counts.items()) or "none"


def _run_one(seed: int, options: Options, trace: bool) -> None:
    totals, began = Totals(), processor_s()
    try:
        run = Simulation(seed, options, click.echo if trace else None)
        totals.add(run.run(), processor_s() - began)
    except Failed as failed:
        click.echo(str(failed), err=True)
        sys.exit(1)
    click.echo(f"{run.describe()}\nseed {seed}: no violations\n{totals.report()}")


def _run_many(seeds: range, options: Options, processes: int) -> Totals:
    totals, began = Totals(), time.monotonic()
    console = EscapingConsole(stderr=True)
    outcomes: Iterable[tuple[Summary, float] | str] = _outcomes(seeds, options, processes)
    if console.is_terminal:
        outcomes = track(outcomes, "runs", total=len(seeds), console=console, transient=True)
    for outcome in outcomes:
        if isinstance(outcome, str):
            click.echo(outcome, err=True)
            sys.exit(1)
        totals.add(*outcome)
    click.echo(
        f"{totals.runs} runs (seeds {seeds[0]}..{seeds[-1]}, {options}), no violations,"
        f" in {time.monotonic() - began:.0f} s with {processes} processes"
    )
    click.echo(totals.report())
    return totals


def _outcomes(
    seeds: range, options: Options, processes: int
) -> Iterator[tuple[Summary, float] | str]:
    run = partial(_run, options)
    if processes == 1:
        yield from map(run, seeds)
        return
    # Ctrl-C reaches the whole process group. Workers ignore it and this process ends them.
    context = multiprocessing.get_context("spawn")
    with context.Pool(processes, _begin_worker) as pool:
        yield from pool.imap_unordered(run, seeds, chunksize=4)


def _begin_worker() -> None:
    signal.signal(signal.SIGINT, signal.SIG_IGN)
    gc.set_threshold(*GC_THRESHOLDS)


def _run(options: Options, seed: int) -> tuple[Summary, float] | str:
    began = processor_s()
    try:
        summary = Simulation(seed, options).run()
    except Failed as failed:
        return str(failed)
    return summary, processor_s() - began
