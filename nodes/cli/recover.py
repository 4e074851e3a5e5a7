"""`coterie recover` and its report."""

from __future__ import annotations

from collections.abc import Iterator
from pathlib import Path

import click

from ...clients.cli.common import WrongUsage
from ...clients.cli.values import ShellPath
from ...protocols.plugin import CONTROL
from ...protocols.raft.settings import PARTITIONS_MAX
from ...protocols.replica.snapshot import DamagedSnapshot
from ..admin.status import aligned
from ..monitoring.reasons import describe_groups
from ..plugins import uses_external_store
from ..storage.recovery import CannotRecover, RecoveryReport, recover_cluster
from ..storage.verify import InUse
from ..storage.wal import ForeignLog
from .new_cluster import NewCluster, new_cluster_options
from .progress import byte_bar
from .verify import Damaged

COLUMNS = ("GROUP", "FROM", "TERM", "LAST ENTRY", "UNCOMMITTED")


@click.command()
@click.argument(
    "survivors",
    nargs=-1,
    required=True,
    type=ShellPath(exists=True, file_okay=False),
    metavar="SURVIVOR_DIR...",
)
@new_cluster_options
@click.option(
    "--partitions",
    type=click.IntRange(1, PARTITIONS_MAX),
    help="Partitions of the old cluster. Needed only if damage has erased the count.",
)
def recover(
    survivors: tuple[Path, ...],
    data: Path,
    nodes: int | None,
    port: int | None,
    peers: str | None,
    without: tuple[str, ...],
    partitions: int | None,
) -> None:
    """Create a new cluster in --data after a majority of any Raft group lost its data.

    Stop all nodes and give every surviving data directory, or the directory of `coterie up`. They
    are only read. Each group continues from its most up-to-date copy, and the report says what may
    be missing. Fencing tokens keep rising. --data must be new or empty.
    """
    cluster = NewCluster(data, nodes, port, peers)
    for survivor in survivors:
        if data.resolve().is_relative_to(survivor.resolve()):
            raise WrongUsage(f"--data: give a new directory outside {survivor}")
    with cluster.creating(), byte_bar() as progress:
        try:
            report = recover_cluster(survivors, data, cluster.peers, partitions, progress, without)
        except (CannotRecover, InUse) as error:
            raise click.ClickException(str(error)) from None
        except (DamagedSnapshot, ForeignLog) as error:
            raise Damaged(f"a survivor cannot be read: {error}") from None
    click.echo(aligned([COLUMNS, *_rows(report)]))
    for warning in _warnings(report):
        click.echo(f"warning: {warning}")
    lost = report.missing or report.lost_bodies
    if not lost and all(map(report.has_every_write, report.sources)):
        click.echo("The survivors hold every write that was acknowledged before they stopped.")
    click.echo("Never start the old nodes again. Restart any client that does not reconnect.")
    old = report.sources[CONTROL].configuration
    cluster.print_start_command(f"cluster {old.cluster:016x}", uses_external_store(old))


def _rows(report: RecoveryReport) -> Iterator[tuple[str, ...]]:
    for group, (copy, _) in report.sources.items():
        last = copy.last
        row = group, copy.survivor.directory, last.term, last.index, last.index - copy.commit
        yield tuple(map(str, row))


def _warnings(report: RecoveryReport) -> Iterator[str]:
    for survivor in report.survivors:
        for problem in survivor.problems:
            yield f"{survivor.directory}: {problem}"
        learning = [
            group
            for group, (copy, configuration) in report.sources.items()
            if copy.survivor is survivor and not survivor.votes_in(configuration)
        ]
        if learning and survivor.identity.node:
            groups = describe_groups(learning)
            yield f"{survivor.directory} was a learner in {groups} and may be far behind"
    if doubtful := [group for group in report.sources if not report.has_every_write(group)]:
        yield (
            f"acknowledged writes may be missing from {describe_groups(doubtful)}: no majority"
            " of the voters survived undamaged, so the others could commit without the survivors"
        )
    if report.missing:
        yield (
            f"no survivor holds {describe_groups(report.missing)}: the queues, cache keys and"
            " plugin data there are missing"
        )
    for group, count in report.lost_bodies.items():
        yield (
            f"no survivor holds the bodies of {count:,} messages in group {group}: they are lost,"
            " and the messages become dead letters. If another copy of a node's bodies/ directory"
            " exists, put its files back and recover again"
        )
    old = report.sources[CONTROL].configuration
    if uses_external_store(old):
        yield f"caches start empty; old values stay in Redis under coterie:{old.cluster:016x}:*"
