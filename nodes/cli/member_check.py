"""`coterie member check`: confirms that a step of the runbook took effect.

`member wait` cannot tell: a cluster that was never restarted, upgraded or restored is healthy too.
"""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from importlib.metadata import version
from pathlib import Path

import click

from ...clients.cli.common import Failed, WrongUsage
from ...clients.cli.values import ShellPath
from .. import identity
from ..admin.report import Report
from ..admin.status import Observer
from ..build import build_id
from .common import endpoints_option, listed
from .members import member as member

RUNNING_WAIT_S = 5.0
STOPPED_WAIT_S = 1.0
"""Shorter, because a stopped node always uses it up."""


@member.command()
@click.argument("names", nargs=-1, required=True, metavar="NODE...")
@click.option("--stopped", is_flag=True, help="They do not respond.")
@click.option("--all", "complete", is_flag=True, help="The cluster has no other live nodes.")
@click.option("--upgraded", is_flag=True, help="They run the same build as this command.")
@click.option(
    "--data",
    type=ShellPath(exists=True, file_okay=False),
    metavar="DIR",
    help="They run on the directories that restore or recover wrote into DIR.",
)
@endpoints_option
def check(
    names: tuple[str, ...],
    stopped: bool,
    complete: bool,
    upgraded: bool,
    data: Path | None,
    endpoints: str,
) -> None:
    """Check that each NODE is running, or with --stopped that it is not.

    The other options add checks. Exits 1 if any check fails. Changes nothing.
    """
    if stopped and (upgraded or data):
        raise WrongUsage("--stopped cannot be combined with --upgraded or --data")
    with Observer(listed(endpoints)) as observer:
        status = observer.sample(wait_s=STOPPED_WAIT_S if stopped else RUNNING_WAIT_S, read=False)
    # A procedure need not list a dead member.
    nodes = [node for node in status.nodes if node[0] in names or node[0] not in status.dead]
    reports = [report for _, _, report in nodes if report]
    known = sorted({name for name, _, _ in nodes}) if reports else []
    problems = list(_wrong_names(names, known, complete))
    for name in names:
        own = [report for report in reports if report.node == name]
        if own and stopped:
            problems.append(f"{name} is still running; check how it is stopped")
        elif not own and not stopped:
            problems.append(f"{name} does not respond; check its log and the endpoints")
        for report in own:
            if upgraded:
                problems += _wrong_release(report)
            if data:
                problems += _wrong_data(report, data / name)
    if problems:
        raise Failed("\n".join(problems))
    release = f" {version('coterie')}" if upgraded else ""
    origin = f" on the data from {data}" if data else ""
    click.echo(f"{', '.join(names)}: {'stopped' if stopped else f'running{release}{origin}'}")


def _wrong_names(names: Sequence[str], known: Sequence[str], complete: bool) -> Iterator[str]:
    """`known` is empty if no node responds."""
    if known and (unknown := [name for name in names if name not in known]):
        yield f"the cluster has no node {', '.join(unknown)}; it has {', '.join(known)}"
    if complete and (others := [name for name in known if name not in names]):
        yield f"the cluster also has {', '.join(others)}; list every node"


def _wrong_release(report: Report) -> Iterator[str]:
    process = report.process
    theirs = process.version
    ours = version("coterie")
    if theirs == ours:
        theirs += f" (build {process.build})"
        ours += f" (build {build_id()})"
    if theirs != ours:
        yield (
            f"{report.node} runs {theirs}, but this command is {ours}; "
            "install the release into the Python environment that its service uses"
        )


def _wrong_data(report: Report, directory: Path) -> Iterator[str]:
    try:
        cluster = identity.read(directory).cluster
    except (OSError, identity.UnreadableIdentity):
        yield f"{directory} is not a node's data directory; give the --data of restore or recover"
        return
    if report.cluster != cluster:
        yield (
            f"{report.node} is in cluster {report.cluster:016x}, but {directory} holds "
            f"cluster {cluster:016x}; copy its contents into the node's own data directory"
        )
