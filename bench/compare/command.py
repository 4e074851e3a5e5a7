"""`coterie bench compare`: starts each system once and measures them in turns."""

from __future__ import annotations

import asyncio
import contextlib
import importlib.util
import itertools
import os
import platform
import shutil
from collections.abc import Iterator, Sequence
from functools import partial
from pathlib import Path

import click
import msgspec

from ...clients.cli.common import Failed
from ..harness import options
from ..harness.runs import in_turns
from .report import OURS, Comparison, Row, html, show, summarize
from .systems.base import System
from .workloads import WORKLOADS

RIVALS = {
    "redis": "redis-server",
    "etcd": "etcd",
    "nats": "nats-server",
    "rabbitmq": "rabbitmq-server",
    "bare": "",
    "durable": "",
}
"""The program that each needs. The rival `x` is the class `X` in `systems/x.py`."""


@click.command()
@options.only(list(WORKLOADS))
@options.choice("--rival", (), list(RIVALS), "Compare only with this system; may be repeated.")
@options.real("--seconds", 1.0, 0.1, 3600, "Duration of each measurement.")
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
    """
    if report is not None and not os.access(f"{report.parent}/.", os.W_OK):
        raise click.BadParameter(f"cannot write in {report.parent}", param_hint="--report")
    wanted = set(rival or RIVALS)
    names = only or [name for name in WORKLOADS if wanted & {*WORKLOADS[name].rivals}]
    names = [name for name in names if can_run(name, required=bool(only))]
    classes, skipped = select_systems(names, rival)
    with contextlib.ExitStack() as stack, asyncio.Runner() as runner:
        systems = {name: kind(stack) for name, kind in classes.items()}
        for name, system in systems.items():
            click.echo(f"starting {name}", err=True)
            with explained(f"{name} did not start"):
                runner.run(system.start())
        rows, failures = measure(runner, systems, list(dict.fromkeys(names)), seconds, pairs)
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
        show(result)
    if report is not None:
        with explained("the report was not written"):
            report.write_text(html(result), encoding="utf-8")
    if failures:
        raise Failed(f"no result for {', '.join(failures)}; repeat one with --only")


def can_run(workload: str, required: bool) -> bool:
    package = WORKLOADS[workload].needs
    if not package or importlib.util.find_spec(package):
        return True
    reason = f"{workload}: {package} is missing; install coterie with its 'compare' extra"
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
        if not any(name in WORKLOADS[workload].rivals for workload in workloads):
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
        system, function = systems[name], WORKLOADS[workload].measure
        with explained(f"{workload} failed on {name}"):
            figure = function(system, seconds) if function else getattr(system, workload)(seconds)
            found = runner.run(figure) if asyncio.iscoroutine(figure) else figure
            return [round(float(one), 3) for one in (found if type(found) is tuple else [found])]

    def progress(workload: str, runs: dict[str, list[list[float]]]) -> None:
        step = f"[{next(steps)}/{len(workloads) * pairs}]"
        latest = ", ".join(f"{name} {figures[-1][0]:.1f}" for name, figures in runs.items())
        click.echo(f"{step} {workload}: {latest} {WORKLOADS[workload].unit}", err=True)

    rows = {}
    failures = {}
    for workload in workloads:
        names = [name for name in (OURS, *WORKLOADS[workload].rivals) if name in systems]
        variants = {name: partial(once, workload, name) for name in names}
        try:
            runs = in_turns(variants, pairs, partial(progress, workload))
        except click.ClickException as error:
            failures[workload] = error.message
            click.echo(error.message, err=True)
            continue
        for place, row in enumerate((workload, *WORKLOADS[workload].more)):
            rows[row] = summarize(row, {name: [run[place] for run in runs[name]] for name in runs})
    return rows, failures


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
