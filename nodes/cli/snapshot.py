"""`snapshot save`, `snapshot rotate` and `snapshot restore`.

Output gets its final name only after it is synced and verified. Nothing is overwritten without
`--force`.
"""

from __future__ import annotations

import json
import os
import shlex
import sys
import tempfile
import time
from pathlib import Path

import click

from ...clients.cli.common import WrongUsage
from ...clients.cli.values import ShellPath
from ...clients.errors import CoterieError
from ..admin import saving
from ..admin.administration import Administration
from ..admin.report import decode_all
from ..files import sync_directory, sync_file
from ..storage.progress import Progress
from ..storage.restore import restore_backup
from ..storage.snapshots import BLOCK_BYTES
from ..storage.verify import BackupReport, verify_backup
from .common import endpoints_option, json_option
from .members import administration
from .new_cluster import NewCluster, new_cluster_options
from .progress import byte_bar
from .verify import backup_text, given, reading, snapshot

STANDARD_OUTPUT = Path("-")
UNNAMED = ".rotating"
"""A rotated backup, until its cluster id is known."""

NO_CUT = (
    "warning: until 'coterie upgrade finish', a backup has each group from another moment. It can"
    " lack a job that moved to another queue meanwhile; stop the workers to rule that out"
)


@snapshot.command()
@click.argument("file", type=ShellPath(), metavar="FILE")
@endpoints_option
@click.option("--force", is_flag=True, help="Replace FILE if it exists.")
@json_option
def save(file: Path, endpoints: str, force: bool, as_json: bool) -> None:
    """Back up a running cluster to FILE (- for standard output).

    The backup has the whole cluster as it was at one instant, near the end of the command. Below
    cluster version 11, each Raft group is from another moment, and the command warns of that.

    Volatile caches and values in a Redis store are left out. The file holds all other client data
    and the session identities, so protect it like a data directory. Exits 69 without a quorum, 75
    if a leader keeps responding too slowly, and 1 if the nodes belong to different clusters or a
    file of message bodies cannot be read.
    """
    if not force and file != STANDARD_OUTPUT and file.exists():
        raise click.ClickException(f"{file} already exists; --force replaces it")
    with reading(file), byte_bar() as progress:
        found = _save(file, endpoints, force, progress)
    text = json.dumps(found.as_json(), indent=2) if as_json else backup_text(found)
    click.echo(text, err=file == STANDARD_OUTPUT)


@snapshot.command()
@click.argument("directory", type=ShellPath(file_okay=False), metavar="DIR")
@click.option("--keep", type=click.IntRange(1), required=True, help="Backups to keep in DIR.")
@endpoints_option
def rotate(directory: Path, keep: int, endpoints: str) -> None:
    """Save and verify a backup in DIR, then delete the oldest ones. For scheduled backups.

    DIR must exist. The files are named TIME-CLUSTER.backup. Those of another cluster id are never
    deleted. The cluster's metrics show the time of the backup. Exits like `save`.
    """
    began_s = int(time.time())
    with reading(directory), byte_bar() as progress:
        if not directory.exists():  # Creating it would hide a volume that is not mounted.
            command = f"mkdir -m 700 {shlex.quote(str(directory))}"
            raise WrongUsage(f"{directory} does not exist; create it first: {command}")
        for leftover in directory.glob(f".{UNNAMED}.*"):  # from a run that was killed
            leftover.unlink()
        found = _save(directory / UNNAMED, endpoints, force=True, progress=progress)
        # A cluster that was emptied by mistake has a new id, so it displaces no good backup.
        suffix = f"Z-{found.configuration.cluster:016x}.backup"
        file = directory / (time.strftime("%Y%m%dT%H%M%S", time.gmtime(began_s)) + suffix)
        (directory / UNNAMED).replace(file)
        sync_directory(directory)
        click.echo(f"saved and verified {file}: {found.size:,} bytes")
        earlier = sorted(set(directory.glob(f"????????T??????{suffix}")) - {file}, reverse=True)
        for old in earlier[keep - 1 :]:
            old.unlink()
            click.echo(f"deleted {old}")
    with administration(endpoints) as cluster:
        try:
            cluster.report_backup(began_s)
        except CoterieError as error:  # A retry of the command would delete another backup.
            click.echo(f"warning: the cluster's metrics do not show this backup: {error}", err=True)


def _save(file: Path, endpoints: str, force: bool, progress: Progress) -> BackupReport:
    """Write and verify a temporary file, then publish it."""
    directory = None if file == STANDARD_OUTPUT else file.absolute().parent
    descriptor, name = tempfile.mkstemp(prefix=f".{file.name}.", dir=directory)
    unfinished = Path(name)
    try:
        with open(descriptor, "w+b") as opened, administration(endpoints) as cluster:
            _check_one_cluster(cluster)
            partitions = cluster.ring().partitions
            if not partitions:
                text = "the cluster is still bootstrapping; retry in a second"
                raise click.ClickException(text)
            with tempfile.TemporaryFile(dir=directory) as spool:
                saving.save(opened, spool, cluster, partitions, progress, _estimate(cluster))
            opened.flush()
            sync_file(descriptor)
        found = verify_backup(unfinished, progress)
        if not found.has_cut:
            click.echo(NO_CUT, err=True)
        if directory is None:
            advance = progress("writing", found.size)
            with open(unfinished, "rb") as saved:
                while block := saved.read(BLOCK_BYTES):
                    sys.stdout.buffer.write(block)
                    advance(len(block))
            sys.stdout.buffer.flush()  # fail before the backup is reported as intact
        else:
            if force:
                unfinished.replace(file)
            else:
                _publish(unfinished, file)
            sync_directory(directory)
        return found
    finally:
        unfinished.unlink(missing_ok=True)


def _estimate(cluster: Administration) -> int:
    """The bytes of each group's body files and latest snapshot."""
    sizes: dict[int, int] = {}
    for report in decode_all(cluster.described()).values():
        for number, group in report.raft.groups.items():
            size = group.body_bytes + (group.snapshot.bytes if group.snapshot else 0)
            sizes[number] = max(size, sizes.get(number, 0))
    return sum(sizes.values())


def _check_one_cluster(cluster: Administration) -> None:
    """An accidental second cluster is empty, and its backup could replace a good one."""
    clusters = cluster.clusters()
    if len(clusters) > 1:
        found = "; ".join(f"{', '.join(nodes)} in {id_:016x}" for id_, nodes in clusters.items())
        raise click.ClickException(
            f"nothing saved: the nodes belong to different clusters ({found}). Stop the nodes of"
            " the wrong one and retry; see 'coterie status'"
        )
    absent = [row.node for row in cluster.members() if not row.incarnation and not row.added]
    if absent:
        click.echo(
            f"warning: {', '.join(absent)} never joined this cluster. Any data there belongs to an"
            " earlier cluster and is not in this backup",
            err=True,
        )


def _publish(unfinished: Path, file: Path) -> None:
    """Name the file, failing if that name was taken meanwhile."""
    try:
        os.link(unfinished, file)
    except FileExistsError:
        raise
    except OSError:  # a file system without hard links
        file.touch(exist_ok=False)
        unfinished.replace(file)


@snapshot.command()
@click.argument("file", type=ShellPath(), metavar="FILE")
@new_cluster_options
def restore(
    file: Path,
    data: Path,
    nodes: int | None,
    port: int | None,
    peers: str | None,
    without: tuple[str, ...],
) -> None:
    """Create the data directories of a new cluster from the backup FILE (- for standard input).

    Fencing tokens continue above those of the saved cluster, and its sessions expire by their TTL.
    The directories are created in --data, which must be new or empty.
    """
    cluster = NewCluster(data, nodes, port, peers)
    with reading(data):
        cluster.require_empty()  # before a piped backup is consumed
    with reading(file), byte_bar() as progress, given(file, progress) as read, cluster.creating():
        found = restore_backup(read, data, cluster.peers, progress, without)
    cluster.print_start_command(str(file), found.external)
