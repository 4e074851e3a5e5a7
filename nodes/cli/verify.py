"""`wal verify` and `snapshot verify`.

Both are read-only. A damaged file exits 65 (EX_DATAERR); an unreadable one exits 1.
"""

from __future__ import annotations

import contextlib
import json
import tempfile
from collections.abc import Iterator
from pathlib import Path

import click

from ...clients.cli.common import standard_input
from ...clients.cli.values import ShellPath
from ...protocols.discovery import BrokenDistribution
from ...protocols.records import GroupState
from ...protocols.registry import BadPlugin
from ...protocols.replica.snapshot import DamagedSnapshot, UnknownFormat
from .. import identity
from ..admin.status import aligned
from ..config.addresses import parse_peers
from ..server.join import PEERS_FILE, saved_peers
from ..storage.backup import DamagedBackup, is_backup
from ..storage.disk import DiskError
from ..storage.dry_run import DamagedBodies, DirectoryReport, LogLost, dry_run
from ..storage.progress import Progress
from ..storage.restore import PluginsDiffer
from ..storage.snapshots import BLOCK_BYTES
from ..storage.verify import (
    LOG,
    BackupReport,
    InUse,
    LogReport,
    NoSuchLog,
    SnapshotReport,
    is_snapshot,
    verify_backup,
    verify_log,
    verify_snapshot,
)
from ..storage.wal import CorruptLog, ForeignLog
from .common import json_option
from .progress import byte_bar

MEBIBYTE = 1024 * 1024
SEGMENTS = ("SEGMENT", "MIB", "USED", "BATCHES", "RECORDS", "ENTRIES")
SAVED = ("GROUP", "ENTRIES", "NUMBER", "LOG TIME", "BYTES")
GROUPS = ("GROUP", "TERM", "VOTE", "COMMIT", "ENTRIES", "SNAPSHOT")


class Damaged(click.ClickException):
    exit_code = 65


@contextlib.contextmanager
def reading(what: Path) -> Iterator[None]:
    """Map errors from reading `what` to exit codes."""
    try:
        yield
    except (
        CorruptLog,
        ForeignLog,
        UnknownFormat,
        LogLost,
        DamagedBodies,
        identity.UnreadableIdentity,
    ) as error:
        raise Damaged(f"{what}: {error}") from None
    except DamagedBackup as error:
        raise Damaged(f"{what} is damaged: {error}; take another backup") from None
    except DamagedSnapshot as error:
        text = f"{what} is damaged: {error}; a node that needs it copies another from its peers"
        raise Damaged(text) from None
    except (InUse, NoSuchLog, PluginsDiffer, DiskError, BadPlugin, BrokenDistribution) as error:
        raise click.ClickException(str(error)) from None
    except OSError as error:
        raise click.ClickException(f"{what}: {error.strerror or error}") from None


@contextlib.contextmanager
def given(file: Path, progress: Progress) -> Iterator[Path]:
    """Yield `file`, or a temporary copy if it is a pipe, or `-` for stdin."""
    piped = str(file) == "-"
    if not piped and file.is_file():
        yield file
        return
    with contextlib.ExitStack() as stack:
        source = stack.enter_context(
            open(standard_input().fileno() if piped else file, "rb", closefd=not piped)
        )
        copy = stack.enter_context(tempfile.NamedTemporaryFile(prefix="coterie-"))
        path, chunks = Path(copy.name), iter(lambda: source.read(BLOCK_BYTES), b"")
        copy.write(next(chunks, b""))
        copy.flush()
        # Other input may be endless and fill the disk. Its start is enough to refuse it.
        if is_backup(path) or is_snapshot(path):
            advance = progress("reading", 0)
            for chunk in chunks:
                advance(copy.write(chunk))
            copy.flush()
        yield path


@click.group()
def wal() -> None:
    """Inspect a node's write-ahead log."""


@wal.command("verify")
@click.argument("directory", type=ShellPath(), metavar="DIR")
@json_option
def verify_wal(directory: Path, as_json: bool) -> None:
    """Check that a node would start on the data directory DIR.

    Checks every record of the log, the snapshots that it names, the files of message bodies and
    node.json. The node must be stopped. Changes nothing. Exits 65 if the directory is damaged.
    """
    with reading(directory), byte_bar() as progress:
        progress("reading the log", 0)
        found = verify_log(directory)
        rest = _check_directory(directory, progress)
    for warning in rest.warnings:
        click.echo(f"warning: {warning}", err=True)
    if as_json:
        bodies = {"body_files": rest.body_files, "body_bytes": rest.body_bytes}
        click.echo(json.dumps(found.as_json() | bodies, indent=2))
        return
    click.echo(_log(found))
    if rest.body_files:
        click.echo(f"the message bodies are intact: {_files(rest.body_files, rest.body_bytes)}")


def _files(count: int, size: int) -> str:
    return f"{count:,} file{'s' * (count != 1)}, {size / MEBIBYTE:,.1f} MiB"


def _check_directory(directory: Path, progress: Progress) -> DirectoryReport:
    """Check what a node reads besides the log's records."""
    if not (directory / LOG).is_dir():
        log = directory.resolve()
        directory = log.parent
        if log.name != LOG or not (directory / identity.FILE).exists():
            text = "this log is not in use in a data directory, so only its files were checked"
            return DirectoryReport([text])
    found = dry_run(directory, progress)
    if peers := saved_peers(directory):
        try:
            if identity.read(directory).node not in [peer.name for peer in parse_peers(peers)]:
                raise ValueError("it lacks this node")
        except ValueError as error:
            text = f"is damaged ({error}); delete it, and --join writes it again"
            raise Damaged(f"{directory / PEERS_FILE} {text}") from None
    return found


@click.group()
def snapshot() -> None:
    """Save, verify and restore backups."""


@snapshot.command("verify")
@click.argument("file", type=ShellPath(), metavar="FILE")
@json_option
def verify_file(file: Path, as_json: bool) -> None:
    """Check every record and checksum of FILE, a backup or a node's snapshot.

    Use - for standard input. Exits 65 if the file is damaged.
    """
    with reading(file), byte_bar() as progress, given(file, progress) as read:
        if is_backup(read):
            saved = verify_backup(read, progress)
            found, text = saved.as_json(), backup_text(saved)
        else:
            kept = verify_snapshot(read)
            found, text = kept.as_json(), _snapshot(kept)
    click.echo(json.dumps(found, indent=2) if as_json else text)


def backup_text(found: BackupReport) -> str:
    """A summary of a backup's contents."""
    rows = [
        (
            str(group.header.group),
            str(group.header.index),
            str(group.header.number),
            f"{group.header.time_us / 1e6:.3f}",
            f"{group.size:,}",
        )
        for group in found.groups
    ]
    lines = [
        aligned([SAVED, *rows]),
        "",
        f"the backup of cluster {found.configuration.cluster:016x} is intact: "
        f"{found.size:,} bytes, BLAKE2b {found.digest}",
    ]
    if found.has_cut:
        lines.append(f"it is one cut through all groups, with {found.entries:,} further entries")
    else:
        lines.append("it is not one cut: each group is from another moment")
    if found.body_files:
        lines.append(f"it includes message bodies: {_files(found.body_files, found.body_bytes)}")
    if found.external:
        lines.append("cache values are not included: they are in the external store")
    return "\n".join(lines)


def _log(found: LogReport) -> str:
    segments = [
        (
            segment.name,
            f"{segment.size / MEBIBYTE:.1f}",
            f"{100 * segment.used / max(1, segment.size):.0f} %",
            f"{segment.batches:,}",
            f"{segment.records:,}",
            f"{segment.entries:,}",
        )
        for segment in found.segments
    ]
    groups = [(str(number), *_group(state)) for number, state in found.groups.items()]
    lines = [aligned([SEGMENTS, *segments]), "", aligned([GROUPS, *groups]), ""]
    if found.torn_bytes:
        lines.append(
            f"{found.torn_bytes} bytes of the last write are incomplete and were never "
            "acknowledged; the node truncates them at start-up"
        )
    records = sum(segment.records for segment in found.segments)
    lines.append(f"the log is intact: {len(segments)} segments, {records:,} records")
    return "\n".join(lines)


def _group(state: GroupState) -> tuple[str, ...]:
    entries, kept = state.entries, state.snapshot
    return (
        str(state.term),
        state.vote or "-",
        str(state.commit),
        f"{entries[0].index} to {entries[-1].index}" if entries else "-",
        f"to {kept.index}, {kept.size / MEBIBYTE:.1f} MiB" if kept else "-",
    )


def _snapshot(found: SnapshotReport) -> str:
    header = found.header
    sections = [(name, f"{size:,}") for name, size in found.sections.items()]
    lines = [
        f"group {header.group}, all entries up to {header.index} (term {header.term})",
        f"operation number {header.number}, log time {header.time_us / 1e6:.3f} s",
        f"members: {' '.join(found.members)}  (learners in parentheses)",
        "",
        aligned([("SECTION", "BYTES"), *sections]),
        "",
        f"the snapshot is intact: {found.size:,} bytes, BLAKE2b {found.digest}",
    ]
    if not found.named:
        lines.append("the file name does not match the contents: no node would find it")
    return "\n".join(lines)
