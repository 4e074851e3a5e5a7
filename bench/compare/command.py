"""`coterie bench compare`: starts each system once and measures them in turns."""

from __future__ import annotations

import asyncio
import contextlib
import importlib.util
import itertools
import os
import platform
import shutil
from collections.abc import Callable, Iterator, Sequence
from fnmatch import fnmatchcase
from functools import partial
from pathlib import Path

import click
import msgspec

from ...clients.cli.common import Failed
from ..harness import options
from ..harness.runs import in_turns
from .report import OURS, Comparison, Row, as_times, html, show, show_sweep, summarize, worst_first
from .sweep import drain, group_send, mixed_jobs
from .sweep.rows import CELLS, INTERFACES
from .sweep.runner import measure_cells
from .systems.base import System
from .workloads import WORKLOADS, Measure, Workload

RIVALS = {
    "redis": "redis-server",
    "etcd": "etcd",
    "nats": "nats-server",
    "rabbitmq": "rabbitmq-server",
    "sqlite": "",
    "bare": "",
    "durable": "",
}
"""The program that each needs. The rival `x` is the class `X` in `systems/x.py`."""

SWEEP = {
    name: Workload(name, interface.rivals, needs=interface.needs)
    for name, cell in CELLS.items()
    for interface in [INTERFACES[cell.interface]]
} | {name: workload for name, workload in WORKLOADS.items() if name.endswith("_processes")}
ALL = WORKLOADS | SWEEP

MEASURES: dict[str, Measure] = {
    **{name: partial(drain.rate, name) for name in drain.TASKS_PER_SECOND},
    "group_send": group_send.rate,
    "mixed_jobs": mixed_jobs.figures,
}
"""The functions that `WORKLOADS` cannot name, because the sweep imports that table."""


@click.command()
@options.only(list(WORKLOADS))
@click.option("--sweep", is_flag=True, help="Time each feature through each interface instead.")
@click.option(
    "--row",
    "patterns",
    multiple=True,
    metavar="PATTERN",
    help="Run only the sweep's rows that match, such as 'http.*' or '*.set.*'; may be repeated.",
)
@options.choice("--rival", (), list(RIVALS), "Compare only with this system; may be repeated.")
@options.real("--seconds", 1.0, 0.05, 3600, "Duration of each measurement.")
@options.integer("--pairs", 5, 1, 100, "Number of paired runs; medians are shown.")
@options.one_leader
@options.as_json
@click.option(
    "--report",
    type=click.Path(dir_okay=False, writable=True, path_type=Path),
    help="Also write an HTML page with charts to this file.",
)
def compare(
    only: Sequence[str],
    sweep: bool,
    patterns: Sequence[str],
    rival: Sequence[str],
    seconds: float,
    pairs: int,
    as_json: bool,
    report: Path | None,
) -> None:
    """Compare coterie with Redis, etcd, NATS and RabbitMQ on this machine.

    Starts whichever of redis-server, etcd, nats-server and rabbitmq-server is on PATH, on loopback.
    Their clients come with the 'compare' extra. Progress goes to standard error.
    If a workload fails, the command reports the others and exits 1.

    The sweep lists the time per call, with the worst ratio first.
    """
    if report is not None and not os.access(f"{report.parent}/.", os.W_OK):
        raise click.BadParameter(f"cannot write in {report.parent}", param_hint="--report")
    sweep = sweep or bool(patterns)
    if sweep and only:
        raise click.UsageError("--only selects no row of the sweep; use --row")
    wanted = set(rival or RIVALS)
    offered = matching_rows(patterns or ["*"]) if sweep else WORKLOADS
    names = only or [name for name in offered if wanted & {*ALL[name].rivals}]
    names = [name for name in dict.fromkeys(names) if can_run(name, bool(only or patterns))]
    classes, skipped = select_systems(names, rival)
    with contextlib.ExitStack() as stack, asyncio.Runner() as runner:
        systems = {name: kind(stack) for name, kind in classes.items()}
        for name, system in systems.items():
            click.echo(f"starting {name}", err=True)
            with explained(f"{name} did not start"):
                runner.run(system.start())
        rows, failures = (measure_sweep if sweep else measure)(
            runner, systems, names, seconds, pairs
        )
    machine = (
        f"{platform.system()} {platform.machine()}, {os.cpu_count()} cores, "
        f"Python {platform.python_version()}"
    )
    about = {
        name: {"version": s.version, "durability": s.durability} for name, s in systems.items()
    }
    result = Comparison(machine, seconds, pairs, about, skipped, rows, failures)
    if as_json:
        click.echo(msgspec.json.encode(result))
    else:
        (show_sweep if sweep else show)(result)
    if report is not None:
        with explained("the report was not written"):
            report.write_text(html(result), encoding="utf-8")
    if failures:
        option = "--row" if sweep else "--only"
        raise Failed(f"no result for {', '.join(failures)}; repeat one with {option}")


def matching_rows(patterns: Sequence[str]) -> list[str]:
    for pattern in patterns:
        if not any(fnmatchcase(name, pattern) for name in SWEEP):
            raise click.BadParameter(
                f"{pattern!r} matches no row. A row is named like sync.get.100B or sync.lock, "
                f"after one of these interfaces: {', '.join(INTERFACES)}",
                param_hint="--row",
            )
    return [name for name in SWEEP if any(fnmatchcase(name, one) for one in patterns)]


def can_run(workload: str, required: bool) -> bool:
    missing = [name for name in ALL[workload].needs.split() if not importlib.util.find_spec(name)]
    if not missing:
        return True
    reason = f"{workload}: {missing[0]} is missing; install coterie with its 'compare' extra"
    if required:
        raise Failed(f"cannot run {reason}")
    click.echo(f"skipping {reason}", err=True)
    return False


def select_systems(
    workloads: Sequence[str], required: Sequence[str]
) -> tuple[dict[str, type[System]], dict[str, str]]:
    """Return the systems to start, and why others are skipped. A `required` one is not skipped."""
    classes, skipped = {OURS: load(OURS)}, {}
    for name in required or RIVALS:
        if not any(name in ALL[workload].rivals for workload in workloads):
            if required:
                raise click.UsageError(f"{name} runs none of the selected workloads")
        elif RIVALS[name] and shutil.which(RIVALS[name]) is None:
            skipped[name] = f"{RIVALS[name]} is not on PATH; install it"
        else:
            try:
                classes[name] = load(name)
            except ImportError as error:
                skipped[name] = f"{error}; install coterie with its 'compare' extra"
    for name, reason in skipped.items():
        if required:
            raise Failed(f"cannot compare with {name}: {reason}")
        click.echo(f"skipping {name}: {reason}", err=True)
    return classes, skipped


def load(name: str) -> type[System]:
    module = importlib.import_module(f".systems.{name}", __package__)
    kind: type[System] = getattr(module, name.capitalize())
    return kind


def measure(
    runner: asyncio.Runner,
    systems: dict[str, System],
    workloads: Sequence[str],
    seconds: float,
    pairs: int,
) -> tuple[dict[str, Row], dict[str, str]]:
    """Return the rows of the workloads that ran, and why each of the others failed."""
    steps = itertools.count(1)

    def once(workload: str, name: str) -> list[float]:
        system, function = systems[name], WORKLOADS[workload].measure or MEASURES.get(workload)
        with explained(f"{workload} failed on {name}"):
            figure = function(system, seconds) if function else getattr(system, workload)(seconds)
            found = runner.run(figure) if asyncio.iscoroutine(figure) else figure
            return [round(float(one), 3) for one in (found if type(found) is tuple else [found])]

    def variant(workload: str, name: str, stack: contextlib.ExitStack) -> Callable[[], list[float]]:
        if (prepare := WORKLOADS[workload].prepare) is None:
            return partial(once, workload, name)
        failure = f"{workload} failed on {name}"
        stack.enter_context(explained(failure))  # for the start and the end
        one_round = stack.enter_context(prepare(systems[name], seconds, pairs))
        return explained(failure)(lambda: [round(one_round(), 3)])

    def progress(workload: str, runs: dict[str, list[list[float]]]) -> None:
        step = f"[{next(steps)}/{len(workloads) * pairs}]"
        latest = ", ".join(f"{name} {figures[-1][0]:.1f}" for name, figures in runs.items())
        click.echo(f"{step} {workload}: {latest} {WORKLOADS[workload].unit}", err=True)

    rows = {}
    failures = {}
    for workload in workloads:
        names = [name for name in (OURS, *WORKLOADS[workload].rivals) if name in systems]
        try:
            with contextlib.ExitStack() as stack:
                variants = {name: variant(workload, name, stack) for name in names}
                runs = in_turns(variants, pairs, partial(progress, workload))
        except click.ClickException as error:
            failures[workload] = error.message
            click.echo(error.message, err=True)
            continue
        for place, row in enumerate((workload, *WORKLOADS[workload].more)):
            rows[row] = summarize(row, {name: [run[place] for run in runs[name]] for name in runs})
    return rows, failures


def measure_sweep(
    runner: asyncio.Runner,
    systems: dict[str, System],
    names: Sequence[str],
    seconds: float,
    pairs: int,
) -> tuple[dict[str, Row], dict[str, str]]:
    """Like `measure`, but all figures are times, and the worst row comes first."""
    cells, others = [n for n in names if n in CELLS], [n for n in names if n not in CELLS]
    rows, failures = measure_cells(systems, cells, seconds, pairs)
    rates, more_failures = measure(runner, systems, others, seconds, pairs)
    rows |= {name: as_times(name, row) for name, row in rates.items()}
    return worst_first(rows), failures | more_failures


@contextlib.contextmanager
def explained(what: str) -> Iterator[None]:
    """Turn the errors of any client library into one message."""
    try:
        yield
    except click.ClickException:
        raise
    except Exception as error:
        cause = error.exceptions[0] if isinstance(error, ExceptionGroup) else error
        raise Failed(f"{what}: {str(cause) or type(cause).__name__}") from error
