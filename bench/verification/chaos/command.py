"""The `coterie chaos` command.

It exits 0 if all histories are valid and the cluster converged, 1 with a diagram if a history is
invalid, and 70 if a process crashed or the cluster did not recover.
"""

from __future__ import annotations

import json
import random
import shutil
import signal
import sys
from collections.abc import Callable
from pathlib import Path
from types import FrameType
from typing import NoReturn

import click

from ....bus import parsing
from ....clients.cli.values import Seconds, ShellPath
from ....protocols.versions import CLUSTER_VERSION
from . import release, workloads
from .faults import KINDS
from .mix import APIS, USERS_SINCE, Mix, draw
from .run import Options, Run

EXIT_VIOLATED, EXIT_BROKEN = 1, 70


def _some(
    known: tuple[str, ...],
) -> Callable[[click.Context, click.Parameter, str], tuple[str, ...]]:
    """Make a parser for a comma-separated list of names."""

    def parse(context: click.Context, parameter: click.Parameter, value: str) -> tuple[str, ...]:
        chosen = tuple(dict.fromkeys(part for part in value.split(",") if part))
        for name in chosen:
            if name not in known:
                raise click.BadParameter(f"there is no {name!r}; there are {', '.join(known)}")
        return chosen

    return parse


@click.command("chaos")
@click.option("--minutes", default=1.0, show_default=True, type=click.FloatRange(0.01))
@click.option("--nodes", default=3, show_default=True, type=click.IntRange(1, 9))
@click.option(
    "--seed", type=click.IntRange(0), help="Seed for the mix and the fault order [random]."
)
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
@click.option("--clients", type=click.IntRange(1, 20),
              help="Client processes for each workload [drawn].")  # fmt: skip
@click.option("--tasks", type=click.IntRange(2, 64),
              help="Tasks or threads in each client process [drawn].")  # fmt: skip
@click.option("--api", "apis", default="", callback=_some(APIS), metavar="NAME,…",
              help=f"How clients call the cluster [all]: {', '.join(APIS)}.")  # fmt: skip
@click.option("--link-delay", "delay_s", type=Seconds(0.0, 0.25),
              help="One-way delay of all links. Timeouts rise to match [drawn].")  # fmt: skip
@click.option("--upgrade-from", metavar="VERSION|DIR|none",
              help="Start at this cluster version, or from the source of an older release, and "
              "upgrade during the run [drawn].")  # fmt: skip
@click.option("--store", default="embedded", show_default=True,
              type=click.Choice(["embedded", "redis"]),
              help="With redis, it starts a primary, a replica and three sentinels.")  # fmt: skip
@click.option("--data", type=ShellPath(file_okay=False),
              help="Directory for node data [tmpfs].")  # fmt: skip
@click.option("--failures", default="chaos-failures", show_default=True,
              type=ShellPath(file_okay=False),
              help="Where histories that fail are kept.")  # fmt: skip
@click.option("--forget-syncs", default=0, type=click.IntRange(0, 1000),
              help="Self-test: power losses also drop this many syncs.")  # fmt: skip
@click.option("--secure/--no-secure", default=None,
              help="Use keys, with the clients as a plain user [drawn].")  # fmt: skip
@click.option("--spill/--no-spill", default=None,
              help="Give queues so little memory that most messages go through the disk "
              "[drawn].")  # fmt: skip
@click.option("--json", "as_json", is_flag=True, help="Print the report as one JSON object.")
def chaos(
    minutes: float,
    nodes: int,
    seed: int | None,
    chosen: tuple[str, ...],
    faults: tuple[str, ...],
    round_s: float,
    clients: int | None,
    tasks: int | None,
    apis: tuple[str, ...],
    delay_s: float | None,
    upgrade_from: str | None,
    store: str,
    data: Path | None,
    failures: Path,
    forget_syncs: int,
    secure: bool | None,
    spill: bool | None,
    as_json: bool,
) -> NoReturn:
    """Run real nodes and clients under faults and check the clients' histories.

    Each run draws a mix of features from its seed. Flags marked [drawn] pin their part of it.

    As root on Linux, each process gets its own network namespace. Otherwise the faults that need
    one are skipped and listed. Only failing histories are left on disk.
    """
    if seed is None:
        seed = random.SystemRandom().randrange(1_000_000)
    if upgrade_from is None and faults and "upgrade" not in faults:
        upgrade_from = "none"
    first_version, source = _origin(upgrade_from)
    mix = draw(
        seed, must_upgrade="upgrade" in faults, first_version=first_version, release=source,
        keys=secure, delay_s=delay_s, clients=clients, tasks=tasks, apis=apis or None, store=store,
        spill=spill,
    )  # fmt: skip
    if mix.keys and mix.first_version < USERS_SINCE:
        raise click.UsageError(f"--secure needs an upgrade from cluster version {USERS_SINCE} on")
    if store == "redis" and shutil.which("redis-server") is None:
        raise click.UsageError("--store redis needs the program redis-server; install it")
    chosen = chosen or tuple(workloads.WORKLOADS)
    options = Options(
        minutes, nodes, seed, chosen, _faults(faults, mix), round_s, data, failures.absolute(),
        mix, forget_syncs,
    )  # fmt: skip
    signal.signal(signal.SIGTERM, _interrupt)
    click.echo(f"chaos: {nodes} nodes, seed {seed}, {', '.join(chosen)}", err=True)
    report = Run(options, lambda text: click.echo(text, err=True)).go()
    click.echo(json.dumps(report.as_dict()) if as_json else report.text())
    sys.exit({"violated": EXIT_VIOLATED, "broken": EXIT_BROKEN}.get(report.result, 0))


def _origin(text: str | None) -> tuple[int | None, str]:
    """Parse `--upgrade-from` into the first cluster version and the source of a release."""
    if text is None or text == "none":
        return CLUSTER_VERSION if text else None, ""
    try:
        if not text.isdecimal():
            source = parsing.path(text).absolute()
            return release.cluster_version(source), str(source)
        if not 1 <= int(text) < CLUSTER_VERSION:
            raise ValueError(f"the older cluster versions are 1 to {CLUSTER_VERSION - 1}")
    except ValueError as error:
        raise click.BadParameter(str(error), param_hint="--upgrade-from") from None
    return int(text), ""


def _faults(chosen: tuple[str, ...], mix: Mix) -> tuple[str, ...]:
    """The chosen faults, or all that fit the mix. A mix with an upgrade always has that fault."""
    unmet = {} if mix.store == "redis" else {"redis": "--store redis"}
    unmet |= {} if mix.upgrades else {"upgrade": "an older version in --upgrade-from"}
    for kind in chosen:
        if flag := unmet.get(KINDS[kind].needs):
            raise click.BadParameter(f"{kind} needs {flag}", param_hint="--faults")
    return tuple(
        name
        for name, kind in KINDS.items()
        if kind.needs not in unmet and (not chosen or name in (*chosen, "upgrade"))
    )


def _interrupt(number: int, frame: FrameType | None) -> NoReturn:
    """Treat SIGTERM like Ctrl-C, so that cleanup runs."""
    raise KeyboardInterrupt
