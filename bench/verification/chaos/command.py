"""`coterie chaos`: real nodes killed, stopped, cut off and without power, while clients work.

The law: it exits 0 only if everything every client saw can be explained and the cluster came right;
1 with a picture of what cannot be explained; 70 if the cluster did what it never should.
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

from . import workloads
from .faults import KINDS
from .run import Options, Run

EXIT_VIOLATED, EXIT_BROKEN = 1, 70


def _some(
    known: tuple[str, ...],
) -> Callable[[click.Context, click.Parameter, str], tuple[str, ...]]:
    """Names separated by commas; none given are all."""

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
@click.option("--seed", type=click.IntRange(0), help="Of the order of faults [drawn].")
@click.option(
    "--workload",
    "chosen",
    default="",
    callback=_some(workloads.names()),
    metavar="NAME,…",
    help="Only these [all].",
)
@click.option(
    "--faults",
    default="",
    callback=_some(tuple(KINDS)),
    metavar="KIND,…",
    help=f"Only these of {', '.join(KINDS)}.",
)
@click.option("--round", "round_s", default=40.0, show_default=True, type=click.FloatRange(1.0),
              help="Seconds of faults between two judgements.")  # fmt: skip
@click.option("--clients", default=2, show_default=True, type=click.IntRange(1, 20),
              help="Client processes for each workload.")  # fmt: skip
@click.option("--data", type=click.Path(file_okay=False, path_type=Path),
              help="A directory on the disk to use [in memory].")  # fmt: skip
@click.option("--failures", default="chaos-failures", show_default=True,
              type=click.Path(file_okay=False, path_type=Path),
              help="Where histories that fail are kept.")  # fmt: skip
@click.option("--forget-syncs", default=0, type=click.IntRange(0, 1000),
              help="Let disks lie about the last so many syncs; then the run fails.")  # fmt: skip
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
    as_json: bool,
) -> NoReturn:
    """Run real nodes and clients under faults, and judge what the clients saw.

    As root on Linux each node and client has a network of its own; without, faults that need it are
    left out, by name. Nothing stays behind, however the run ends, but histories that fail.
    """
    if seed is None:
        seed = random.SystemRandom().randrange(1_000_000)
    signal.signal(signal.SIGTERM, _interrupt)
    options = Options(
        minutes, nodes, seed, chosen, faults, round_s, data, failures.absolute(), clients,
        forgets=forget_syncs,
    )  # fmt: skip
    click.echo(f"chaos: {nodes} nodes, seed {seed}, {', '.join(chosen)}", err=True)
    report = Run(options, lambda text: click.echo(text, err=True)).go()
    click.echo(json.dumps(report.as_dict()) if as_json else report.text())
    sys.exit({"violated": EXIT_VIOLATED, "broken": EXIT_BROKEN}.get(report.result, 0))


def _interrupt(number: int, frame: FrameType | None) -> NoReturn:
    """SIGTERM ends the run like Ctrl-C: through every `finally`."""
    raise KeyboardInterrupt
