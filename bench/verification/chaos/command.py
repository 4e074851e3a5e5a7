"""The `coterie chaos` command.

It exits 0 if all histories are valid and the cluster converged, 1 if a history is invalid or a
strict run or a full site saw a violation, and 70 if a process crashed, or the cluster did not serve
during a single fault or did not recover. It exits 75 if only clients were late, and they were
starved of CPU.
"""

from __future__ import annotations

import contextlib
import json
import os
import random
import shutil
import signal
import sys
from collections.abc import Callable
from functools import partial
from pathlib import Path
from types import FrameType
from typing import NoReturn

import click
import msgspec
from click.core import ParameterSource

from ....clients.cli.values import Seconds, ShellPath
from ....clients.config import parsing
from ....protocols.versions import CLUSTER_VERSION, OLDEST
from . import release, workloads
from .faults import KINDS
from .full_site import mode as site
from .full_site.events import EVENTS as SITE_EVENTS
from .full_site.kinds import KINDS as FILL_KINDS
from .mix import APIS, Mix, draw
from .report import Report
from .run import Options, Run
from .stepwise import run as stepwise
from .stepwise.cluster import Deployment
from .stepwise.operator import Operator
from .stepwise.report import Report as StepwiseReport
from .strict.events import EVENTS, WITH_ONE_DEAD
from .strict.mode import Strict
from .strict.sizes import REAL, SMALL

EXIT_VIOLATED, EXIT_BROKEN, EXIT_STARVED = 1, 70, 75

STOPPING = b"stopping: ending all processes and removing their data\n"

STRICT_ONLY = ("strict", "one_dead", "real_sizes", "events")
EVERY_MODE = ("minutes", "nodes", "seed", "data", "failures", "secure", "as_json")
SITE_ONLY = ("full_site", "node_memory", "zones", "fill")
SITE_FLAGS = (*SITE_ONLY, "minutes", "nodes", "seed", "data", "failures", "events", "as_json")
NODE_MEMORY_MIN = 256 << 20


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


def _node_memory(context: click.Context, parameter: click.Parameter, value: str) -> int:
    try:
        size = parsing.size(value)
    except ValueError as error:
        raise click.BadParameter(f"{value!r} {error}") from None
    if size < NODE_MEMORY_MIN:
        raise click.BadParameter(f"a full site needs at least {NODE_MEMORY_MIN >> 20}MiB")
    return size


@click.command("chaos")
@click.option("--minutes", default=1.0, show_default=True, type=click.FloatRange(0.01),
              help="Duration of the run.")  # fmt: skip
@click.option("--nodes", type=click.IntRange(1, 9),
              help="Number of nodes [3, or 5 with --one-dead].")  # fmt: skip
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
              help="Start at this cluster version, or with the nodes and clients in this source of "
              "a release, and upgrade during the run [drawn].")  # fmt: skip
@click.option("--store", default="embedded", show_default=True,
              type=click.Choice(["embedded", "redis"]),
              help="With redis, it starts a primary, a replica and three sentinels.")  # fmt: skip
@click.option("--data", type=ShellPath(file_okay=False),
              help="Where to put the nodes' temporary data "
              "[TMPDIR, or tmpfs with namespaces].")  # fmt: skip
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
@click.option("--strict", is_flag=True,
              help="Default settings and routine events only. "
              "Any error or loss fails.")  # fmt: skip
@click.option("--one-dead", is_flag=True,
              help="Like --strict, with one of five nodes left dead.")  # fmt: skip
@click.option("--real-sizes", is_flag=True,
              help="In a strict run: 100,000 near lines per worker, 2,000 queues and a backlog of "
              "128 MiB.")  # fmt: skip
@click.option("--full-site", is_flag=True,
              help="Capped nodes that are filled until they refuse, 400 busy clients and one fault "
              "at a time. No other node may end.")  # fmt: skip
@click.option("--node-memory", default="384MiB", show_default=True, callback=_node_memory,
              metavar="SIZE", help="In a full site: each node's memory cap.")  # fmt: skip
@click.option("--zones", type=click.IntRange(3, 9),
              help="In a full site: spread the nodes over this many zones [none].")  # fmt: skip
@click.option("--fill", default="", callback=_some(tuple(FILL_KINDS)), metavar="KIND,…",
              help="In a full site: what to fill the nodes with [all]: "
              f"{', '.join(FILL_KINDS)}.")  # fmt: skip
@click.option("--events", default="", callback=_some(tuple(EVENTS | SITE_EVENTS)), metavar="KIND,…",
              help=f"Events of a strict run [all]: {', '.join(EVENTS)}. "
              f"Of a full site: {', '.join(SITE_EVENTS)}.")  # fmt: skip
@click.option("--json", "as_json", is_flag=True, help="Print the report as one JSON object.")
def chaos(
    minutes: float,
    nodes: int | None,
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
    strict: bool,
    one_dead: bool,
    real_sizes: bool,
    full_site: bool,
    node_memory: int,
    zones: int | None,
    fill: tuple[str, ...],
    events: tuple[str, ...],
    as_json: bool,
) -> NoReturn:
    """Run real nodes and clients under faults and check the clients' histories.

    The seed chooses a mix of features, such as keys and link delays. To set one yourself, give its
    option, which is marked "drawn".

    As root on Linux, each process gets its own network namespace. Otherwise the faults that need
    one are skipped and listed. Only failing histories are left on disk.

    A strict run (--strict or --one-dead) uses default settings in place of a mix, and needs no
    root. Its nodes have keys unless --no-secure is given. Their data is in a temporary directory,
    which is under --data if you give that. Any error or loss fails the run. On Linux, with
    --minutes 15 or more, so does a leak: growth in the memory, file descriptors or threads of the
    nodes or clients.

    A full site (--full-site) needs Linux, but no root. It keeps the logs of a failed run only if
    you give --failures.
    """
    if seed is None:
        seed = random.SystemRandom().randrange(1_000_000)
    nodes = nodes or (5 if one_dead else 3)
    _refuse_other_modes_flags(strict=strict or one_dead, full_site=full_site)
    if data is not None:
        data = data.absolute()  # The nodes have another working directory.
        data.mkdir(parents=True, exist_ok=True)
    for number in (signal.SIGINT, signal.SIGTERM):
        signal.signal(number, _interrupt)
    if full_site or strict or one_dead:
        make_mode: Callable[[Operator], stepwise.Mode]
        kept: Path | None = failures.absolute()
        if full_site:
            _check_site(nodes, zones)
            events = _site_events(events, nodes)
            deployment = site.deployment(nodes, zones or 0, node_memory, data)
            make_mode = partial(site.FullSite, kinds=fill or tuple(FILL_KINDS))
            kept = kept if _is_given("failures") else None
        else:
            deployment = Deployment(nodes=nodes, directory=data, keys=secure is not False)
            events = _events(events, nodes, keys=deployment.keys, one_dead=one_dead)
            sizes = REAL if real_sizes else SMALL
            make_mode = partial(Strict, sizes=sizes, one_dead=one_dead, minutes=minutes)
        plan = stepwise.Options(
            minutes=minutes, seed=seed, events=events, deployment=deployment, failures=kept
        )
        _echo(f"chaos: {nodes} nodes, seed {seed}, {', '.join(events)}")
        _exit(stepwise.Run(plan, make_mode, _echo).go(), as_json=as_json)
    upgrades = "upgrade" in faults if faults else None
    mix = draw(
        seed, upgrades=upgrades if upgrade_from is None else upgrade_from != "none", keys=secure,
        delay_s=delay_s, clients=clients, tasks=tasks, apis=apis or None, store=store, spill=spill,
    )  # fmt: skip
    if mix.upgrades:
        first_version, source = _origin(upgrade_from)
        mix = msgspec.structs.replace(mix, first_version=first_version, release=source)
    if store == "redis" and shutil.which("redis-server") is None:
        raise click.UsageError("--store redis needs the program redis-server; install it")
    chosen = chosen or tuple(workloads.WORKLOADS)
    options = Options(
        minutes, nodes, seed, chosen, _faults(faults, mix), round_s, data, failures.absolute(),
        mix, forget_syncs,
    )  # fmt: skip
    _echo(f"chaos: {nodes} nodes, seed {seed}, {', '.join(chosen)}")
    _exit(Run(options, _echo).go(), as_json=as_json)


def _echo(text: str) -> None:
    click.echo(text, err=True)


def _exit(report: Report | StepwiseReport, *, as_json: bool) -> NoReturn:
    click.echo(json.dumps(report.as_dict()) if as_json else report.text())
    codes = {"violated": EXIT_VIOLATED, "broken": EXIT_BROKEN, "starved": EXIT_STARVED}
    sys.exit(codes.get(report.result, 0))


def _is_given(name: str) -> bool:
    return click.get_current_context().get_parameter_source(name) is ParameterSource.COMMANDLINE


def _refuse_other_modes_flags(*, strict: bool, full_site: bool) -> None:
    for parameter in click.get_current_context().command.params:
        name = parameter.name or ""
        flag = parameter.opts[0]
        if not _is_given(name):
            continue
        if full_site:
            if name not in SITE_FLAGS:
                raise click.UsageError(f"{flag} cannot be used with --full-site")
        elif name in SITE_ONLY:
            raise click.UsageError(f"{flag} needs --full-site")
        elif name not in EVERY_MODE and (name in STRICT_ONLY) != strict:
            rule = "cannot be used with" if strict else "needs"
            also = ", or --full-site" if name in SITE_FLAGS else ""
            raise click.UsageError(f"{flag} {rule} --strict or --one-dead{also}")


def _check_site(nodes: int, zones: int | None) -> None:
    if nodes < 3:
        raise click.BadParameter("this mode needs at least 3", param_hint="--nodes")
    if zones is not None and zones > nodes:
        raise click.BadParameter(f"there are only {nodes} nodes", param_hint="--zones")
    if not sys.platform.startswith("linux"):
        raise click.UsageError("--full-site needs Linux, to cap and measure the nodes' memory")


def _site_events(chosen: tuple[str, ...], nodes: int) -> tuple[str, ...]:
    """The chosen events of a full site, or all that fit it. A repair needs a fourth node."""
    possible = tuple(kind for kind in SITE_EVENTS if nodes > 3 or kind != "repair")
    if not set(chosen) <= set(possible):
        text = f"a full site of {nodes} nodes has {', '.join(possible)}"
        raise click.BadParameter(text, param_hint="--events")
    return chosen or possible


def _events(chosen: tuple[str, ...], nodes: int, *, keys: bool, one_dead: bool) -> tuple[str, ...]:
    """The chosen events of a strict run, or all that fit it."""
    nodes_min = 5 if one_dead else 3
    if nodes < nodes_min:
        raise click.BadParameter(f"this mode needs at least {nodes_min}", param_hint="--nodes")
    possible = WITH_ONE_DEAD if one_dead else tuple(EVENTS)
    possible = tuple(kind for kind in possible if keys or kind != "rotate-keys")
    if not set(chosen) <= set(possible):
        raise click.BadParameter(f"this mode has {', '.join(possible)}", param_hint="--events")
    return chosen or possible


def _origin(text: str | None) -> tuple[int, str]:
    """Parse `--upgrade-from` into the first cluster version and the release, if there is one."""
    if text is None:
        version = release.latest_version()
        return (version, release.LATEST) if version else (OLDEST, "")
    try:
        if not text.isdecimal():
            source = parsing.path(text).absolute()
            return release.cluster_version(source), str(source)
        if not OLDEST <= int(text) <= CLUSTER_VERSION:
            raise ValueError(f"give a version of at least {OLDEST} and at most {CLUSTER_VERSION}")
    except ValueError as error:
        raise click.BadParameter(str(error), param_hint="--upgrade-from") from None
    return int(text), ""


def _faults(chosen: tuple[str, ...], mix: Mix) -> tuple[str, ...]:
    """The chosen faults, or all that fit the mix. A mix with an upgrade always has that fault."""
    unmet = {} if mix.store == "redis" else {"redis": "--store redis"}
    unmet |= {} if mix.upgrades else {"upgrade": "a version or a release in --upgrade-from"}
    for kind in chosen:
        if flag := unmet.get(KINDS[kind].needs):
            raise click.BadParameter(f"{kind} needs {flag}", param_hint="--faults")
    return tuple(
        name
        for name, kind in KINDS.items()
        if kind.needs not in unmet and (not chosen or name in (*chosen, "upgrade"))
    )


def _interrupt(number: int, frame: FrameType | None) -> NoReturn:
    """Tell the user at once, and unwind so that cleanup runs."""
    with contextlib.suppress(OSError):  # Ctrl-C also ends a reader such as `tee`.
        os.write(2, STOPPING)  # The signal may have interrupted a write to `sys.stderr`.
    sys.exit(128 + number)
