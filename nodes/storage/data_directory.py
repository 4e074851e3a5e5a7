"""Opens a data directory: `node.json`, the WAL, the snapshots and the body files.

A node uses its log only if it holds everything the node acknowledged. Otherwise the log is set
aside and the node rejoins as a learner under a new incarnation.

    node.json    the node's name, its cluster's id and the directory's incarnation
    starting     the progress of a slow start
    boot         the machine's boot id, which tells a crash of the node from one of the machine
    peers        the members' addresses, for a node with `join` in its settings
    log/         the write-ahead log of all groups
    snapshots/   each group's state, without the bodies in bodies/
    bodies/      message bodies, in immutable files named GROUP-NUMBER-SIZE.bodies
    *.aside      data that may lack acknowledged writes; only `coterie recover` reads it
"""

from __future__ import annotations

import errno
import shutil
from collections.abc import Mapping, Sequence
from pathlib import Path
from typing import NamedTuple

from ...protocols.records import GroupId, GroupState, Identity
from ...protocols.replica.body_files import FileName
from .. import identity as identities
from ..config.configuration import NodeConfiguration
from ..monitoring import logs
from .bodies import BODIES, BodyStore
from .disk import DiskError, FileDisk, disk_error
from .log import Log
from .migration.confirmation import check_directory
from .progress import Progress, silent
from .snapshots import SnapshotStore

LOG, SNAPSHOTS = "log", "snapshots"


NO_ACCESS = (errno.EPERM, errno.EROFS, errno.ENOTDIR, errno.EEXIST, errno.EISDIR)
"""Errors that, like EACCES, indicate a bad path or permissions and not a failed disk."""


class Storage(NamedTuple):
    """An open data directory; `recovered` is what the log holds of each group."""

    directory: Path
    disk: FileDisk
    identity: Identity
    log: Log
    recovered: Mapping[GroupId, GroupState]
    snapshots: SnapshotStore
    bodies: BodyStore
    body_files: Sequence[FileName]


def open_storage(configuration: NodeConfiguration, progress: Progress = silent) -> Storage:
    """Open or make the data directory. Raises `DirectoryInUse`, `ForeignDirectory`,
    `UnreadableIdentity`, `CorruptLog` (a `CorruptSnapshot` too), `ForeignLog`, `DiskFailed`,
    `DiskFull`, `PermissionError`, `UpgradeUnconfirmed`."""
    directory = configuration.data_dir
    try:
        check_directory(directory, configuration.name, confirmed=configuration.finishes_upgrades)
        return _open_storage(configuration, directory, progress)
    except PermissionError:
        raise
    except OSError as error:
        if error.errno in NO_ACCESS:
            raise PermissionError(*error.args[:2], error.filename) from error
        raise disk_error(f"opening {directory}", error) from error


def _open_storage(configuration: NodeConfiguration, directory: Path, progress: Progress) -> Storage:
    directory.mkdir(mode=0o700, parents=True, exist_ok=True)
    disk = FileDisk(directory / LOG)
    try:
        identity = identities.load(directory, configuration.name)
        if identity.cluster and not disk.names():
            # Before creating the log: after a crash, the old incarnation must not vote with it.
            identity = identities.renewed(directory, identity)
        log = _log(configuration, disk, identity)
        recovered = log.open(progress)
        if _may_lack(directory, identity, log):
            logs.log(
                logs.warning,
                "may have lost what it acknowledged: it comes back as a learner",
                reason="unclean stop in mode relaxed" if log.unclean else "its log is gone",
            )
            log.close()
            disk.close()
            # An empty log must not replace one that was set aside earlier.
            if recovered:
                identities.set_aside(directory / LOG)
            else:
                shutil.rmtree(directory / LOG)
            for kept in (SNAPSHOTS, BODIES):
                if any((directory / kept).glob("*")):
                    identities.set_aside(directory / kept)
            disk = FileDisk(directory / LOG)
            identity = identities.renewed(directory, identity)
            log = _log(configuration, disk, identity)
            recovered = log.open()
        snapshots = _open_snapshots(directory, recovered)
        bodies = BodyStore(FileDisk(directory / BODIES, reserve_bytes=0, hold=False))
        body_files = bodies.open()
        # Last, so that a crash before this point repeats the recovery.
        identities.note_boot(directory)
        return Storage(directory, disk, identity, log, recovered, snapshots, bodies, body_files)
    except BaseException as error:
        if isinstance(error, DiskError):
            identities.forget_boot(directory, error)
        disk.close()
        raise


def _may_lack(directory: Path, identity: Identity, log: Log) -> bool:
    """True if acknowledged writes may be missing from the log."""
    if log.unclean and identities.same_boot(directory):
        log.trust()
    return bool(log.fresh and identity.cluster) or log.unclean


def _log(configuration: NodeConfiguration, disk: FileDisk, identity: Identity) -> Log:
    return Log(
        disk,
        node=identity.node,
        incarnation=identity.incarnation,
        segment_bytes=configuration.segment_bytes,
        mode=configuration.durability,
    )


def _open_snapshots(directory: Path, recovered: Mapping[GroupId, GroupState]) -> SnapshotStore:
    named = {group: state.snapshot for group, state in recovered.items() if state.snapshot}
    try:
        snapshots = SnapshotStore(FileDisk(directory / SNAPSHOTS, reserve_bytes=0, hold=False))
        snapshots.clean(named)
    except PermissionError:
        raise
    except OSError as error:
        raise disk_error("opening the snapshots", error) from error
    return snapshots
