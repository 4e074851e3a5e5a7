"""Keeps a node off a directory below `versions.OLDEST`, until the operator confirms the rise.

The rise needs only a majority and cannot be undone. So the check changes no file, and the release
that wrote the directory can still run it after a refusal.

`node.json` records a passed check. The log could not: a node that crashes during the rise, or while
it copies a peer's old entries, has an old configuration last, and must restart without the flag.
"""

from __future__ import annotations

import contextlib
from pathlib import Path

from ....protocols.plugin import CONTROL
from ....protocols.records import Configuration, Identity
from ....protocols.replica.snapshot import DamagedSnapshot
from ....protocols.versions import OLDEST, cluster_version
from ... import identity as identities
from ..disk import DirectoryInUse
from ..log import Log
from ..read_only import ReadOnlyDisk, latest_configuration
from ..snapshots import CorruptSnapshot, SnapshotStore
from ..verify import LOG, SNAPSHOTS, InUse, read_lock


class UpgradeUnconfirmed(Exception):
    """The directory would rise to a newer cluster version, and the operator has not agreed."""

    def __init__(self, directory: Path, version: int) -> None:
        super().__init__(
            f"{directory} is at cluster version {version}, and this release runs {OLDEST} or later."
            " Nothing was changed. If the other nodes run 0.9, start this one with 0.9 again, run"
            " 'coterie upgrade finish', and then upgrade it. Otherwise save a backup with the"
            " release that ran it, stop all nodes, and start each with --finish-upgrade, which"
            " cannot be undone. See docs/upgrading.md"
        )


def check_directory(directory: Path, node: str, *, confirmed: bool) -> None:
    """Raise `UpgradeUnconfirmed`, or record that this release may run the directory."""
    if not (directory / identities.FILE).exists():
        return
    identity = identities.load(directory, node)
    if identities.is_checked(directory):
        return
    try:
        with read_lock(directory / LOG):
            configuration = None if confirmed else _read_configuration(directory, identity)
            if configuration and (version := cluster_version(configuration.plugins)) < OLDEST:
                raise UpgradeUnconfirmed(directory, version)
            with contextlib.suppress(OSError):  # A node starts on a full disk too.
                identities.save(directory, identity)
    except InUse as error:
        raise DirectoryInUse(directory / LOG, error.pid) from None


def _read_configuration(directory: Path, identity: Identity) -> Configuration | None:
    log = Log(ReadOnlyDisk(directory / LOG), node=identity.node, incarnation=identity.incarnation)
    recovered = log.open()
    control = recovered.get(CONTROL)
    if control is None or control.snapshot is None:
        return latest_configuration(directory, recovered)
    SnapshotStore(ReadOnlyDisk(directory / SNAPSHOTS)).clean({CONTROL: control.snapshot})
    try:
        return latest_configuration(directory, recovered)
    except DamagedSnapshot as error:
        raise CorruptSnapshot(CONTROL, control.snapshot, f"is damaged ({error})") from None
