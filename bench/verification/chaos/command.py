"""The `coterie chaos` command.

It exits 0 if all histories are valid and the cluster converged, 1 with a diagram if a history is
invalid, and 70 if a process crashed or the cluster did not recover.
"""

from __future__ import annotations

import json
import random
import signal
import sys
from collections.abc import Callable
from pathlib import Path
from types import FrameType
from typing import NoReturn

import click

from ....clients.cli.values import Seconds, ShellPath
from . import workloads
from .faults import KINDS
from .run import Options, Run

EXIT_VIOLATED, EXIT_BROKEN = 1, 70


def _some(
    known: tuple[str, ...],
) -> Callable[[click.Context, click.Parameter, str], tuple[str, ...]]:
    """Make a parser for a comma-separated list of names. An empty list means all."""

    def parse(context: click.Context, parameter: click.Parameter, value: str) -> tuple[str, ...]:
        chosen = tuple(dict.fromkeys(part for part in value.split(",") if part))
        for name in chosen:
            if name not in known:
                raise click.BadParameter(f"there is no {name!r}; there are {', '.join(known)}")
        return chosen or known

    return parse


@click.command("chaos")
@click.option("--minutes", default=1.0, show_default=True, type=click.FloatRange(0.01))
@click.option("--nodes", default=3, show_default=True, type=click.IntRange(1, 9))
@click.option("--seed", type=click.IntRange(0), help="Seed for the fault order [random].")
@click.option(
    "--workload",
    "chosen",
    default="",
    callback=_some(tuple(workloads.WORKLOADS)),
    metavar="NAME,…",
    help="Workloads to run [all].",
)
@click.option(
    "--faults",
    default="",
    callback=_some(tuple(KINDS)),
    metavar="KIND,…",
    help=f"Faults to inject [all]: {', '.join(KINDS)}.",
)
@click.option("--round", "round_s", default=40.0, show_default=True, type=Seconds(1.0),
              help="Seconds of faults between history checks.")  # fmt: skip
@click.option("--clients", default=2, show_default=True, type=click.IntRange(1, 20),
              help="Client processes for each workload.")  # fmt: skip
@click.option("--data", type=ShellPath(file_okay=False),
              help="Directory for node data [tmpfs].")  # fmt: skip
@click.option("--failures", default="chaos-failures", show_default=True,
              type=ShellPath(file_okay=False),
              help="Where histories that fail are kept.")  # fmt: skip
@click.option("--forget-syncs", default=0, type=click.IntRange(0, 1000),
              help="Self-test: power losses also drop this many syncs.")  # fmt: skip
@click.option("--secure", is_flag=True, help="Use keys, with the clients as a plain user.")
@click.option("--json", "as_json", is_flag=True, help="Print the report as one JSON object.")
def chaos(
    minutes: float,
    nodes: int,
    seed: int | None,
    chosen: tuple[str, ...],
    faults: tuple[str, ...],
    round_s: float,
    clients: int,
    data: Path | None,
    failures: Path,
    forget_syncs: int,
    secure: bool,
    as_json: bool,
) -> NoReturn:
    """Run real nodes and clients under faults and check the clients' histories.

    As root on Linux, each process gets its own network namespace. Otherwise the faults that need
    one are skipped and listed. Only failing histories are left on disk.
    """
    if seed is None:
        seed = random.SystemRandom().randrange(1_000_000)
    signal.signal(signal.SIGTERM, _interrupt)
    options = Options(
        minutes, nodes, seed, chosen, faults, round_s, data, failures.absolute(), clients,
        forgets=forget_syncs, secure=secure,
    )  # fmt: skip
    click.echo(f"chaos: {nodes} nodes, seed {seed}, {', '.join(chosen)}", err=True)
    report = Run(options, lambda text: click.echo(text, err=True)).go()
    click.echo(json.dumps(report.as_dict()) if as_json else report.text())
    sys.exit({"violated": EXIT_VIOLATED, "broken": EXIT_BROKEN}.get(report.result, 0))


def _interrupt(number: int, frame: FrameType | None) -> NoReturn:
    """Treat SIGTERM like Ctrl-C, so that cleanup runs."""
    raise KeyboardInterrupt
